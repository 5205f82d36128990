/** This kind holds the enrolment (`fleet//enrolment`) and three documents, `fleet//fleet`, `fleet//site` and `fleet//apps`, stored exactly as signed. */
export const FLEET_OBJECTS = { kind: "fleet", limit: 10 } as const;

export const ENROLMENT = "enrolment";
export const CATALOG = "apps";

/** Programs read their configuration from `fleet-app//NAME`. Sealed values are stored encrypted. */
export const PROGRAM_CONFIG_KIND = "fleet-app";
