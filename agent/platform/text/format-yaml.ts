/** Only commands write YAML. The build gives this file its own copy of the library, so that an agent loads only the parser. */
export { dump } from "js-yaml";
