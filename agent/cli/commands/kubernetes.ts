import { spawn } from "node:child_process";
import { once } from "node:events";
import { copyFile, open, readFile, rm } from "node:fs/promises";
import { constants } from "node:os";
import { basename, dirname, join } from "node:path";
import { systemErrorCode } from "../../platform/files/directory.ts";
import { dump } from "../../platform/text/format-yaml.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import {
  ADMIN_KUBECONFIG,
  createHostServer,
  SPEC_FILE,
  stopKubernetes,
} from "../../privileged/kubernetes-host/host.ts";
import { findTool, requireTool } from "../../privileged/kubernetes-host/run-tool.ts";
import { Children, SYSTEMD } from "../../privileged/kubernetes-host/supervisor.ts";
import { buildKubeconfig, CLUSTER_ROLES, KubernetesAuthority } from "../../protocol/kubernetes/authority.ts";
import { isArchiveName } from "../../protocol/kubernetes/names.ts";
import { IMAGES_DIRECTORY, PORTS } from "../../services/kubernetes/box-layout.ts";
import { apiServerUrls, type BoxSpec, parseBoxSpec } from "../../services/kubernetes/box-spec.ts";
import { callHost } from "../../services/kubernetes/host-client.ts";
import { HOST_SOCKET } from "../../services/kubernetes/installation.ts";
import { stampedGroups } from "../../services/kubernetes/kubeconfig-stamp.ts";
import { type Command, type CommandGroup, parseChoice, type TopLevel, UsageError } from "../command.ts";
import { serveUntilIdle, startHelper } from "../root-helper.ts";
import { DAYS_FLAG, readExpiryMs, recordCertificate } from "./key.ts";

export const kubectlCommand: TopLevel<Command> = {
  name: "kubectl",
  operands: "[ARGUMENTS]",
  isPassThrough: true,
  isRemote: true,
  examples: {
    "trivet kubectl get nodes": "runs as the cluster admin, unless KUBECONFIG is set",
    "trivet --site 0421 kubectl get pods": "runs this machine's kubectl against a remote site",
  },
  async run({ operands, site }) {
    if (site !== undefined) {
      const path = findTool("kubectl");
      if (path === null)
        throw new TrivetError(
          "command-failed",
          "kubectl is not installed on this machine. See https://kubernetes.io/docs/tasks/tools/",
        );
      // kubectl caches by port, which differs each time.
      return site.withKubeconfig((file) =>
        runProgram(path, operands, { KUBECONFIG: file, KUBECACHEDIR: dirname(file) }),
      );
    }
    const path = requireTool("kubectl");
    const own = process.env["KUBECONFIG"];
    if (!own && !operands.some((word) => word.startsWith("--kubeconfig"))) await readSpec();
    return runProgram(path, operands, { KUBECONFIG: own || ADMIN_KUBECONFIG });
  },
};

/** Runs a program on this terminal, and resolves with its exit code. */
async function runProgram(path: string, words: readonly string[], env: NodeJS.ProcessEnv): Promise<number> {
  const child = spawn(path, words, { env: { ...process.env, ...env }, stdio: "inherit" });
  for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"] as const) process.on(signal, () => child.kill(signal));
  const [code, signal] = await once(child, "exit");
  // If a signal killed the program, exit with 128 plus the signal's number, as a shell does.
  return code ?? 128 + constants.signals[signal as NodeJS.Signals];
}

export const kubeconfigCommand: TopLevel<Command> = {
  name: "kubeconfig",
  flags: [
    {
      name: "user",
      placeholder: "NAME",
      doc: "Kubernetes user name; in a fleet, the name of the person's grant (default admin)",
    },
    {
      name: "role",
      placeholder: "view|edit|admin",
      doc: "view: read most objects; edit: also change the namespace `default`; admin: do anything (default: view if --user is set, otherwise admin)",
    },
    DAYS_FLAG,
    {
      name: "server",
      placeholder: "URL",
      doc: "use this address in place of the boxes' own, such as a load balancer or a forwarded port",
    },
  ],
  examples: {
    "(umask 077; trivet kubeconfig > shop.yaml)": "creates an admin kubeconfig with a context for each box",
    "(umask 077; trivet kubeconfig --user ana --role edit > ana.yaml)":
      "creates a kubeconfig for a developer",
  },
  async run(args) {
    const user = args.text("user") ?? "admin";
    const role =
      parseChoice(args, "role", Object.keys(CLUSTER_ROLES)) ?? (args.has("user") ? "view" : "admin");
    if (!/^[\w.@-]{1,60}$/.test(user))
      throw new UsageError(`--user: found ${JSON.stringify(user)}, but it must be a name such as "ana"`);
    const server = args.text("server");
    if (server !== undefined && !(server.startsWith("https://") && URL.canParse(server)))
      throw new UsageError(
        `--server: found ${JSON.stringify(server)}, but it must be a URL such as https://127.0.0.1:${PORTS.api}`,
      );
    const untilMs = readExpiryMs(args);
    const spec = await readSpec();
    const group = stampedGroups(user, role, spec.revokedPeople ?? []);
    const pair = new KubernetesAuthority(spec.secret).issue({ user, group, untilMs });
    // Add the site address as one more server. Its name, "site.address", cannot collide with the name of a box.
    const site =
      spec.siteAddress === null
        ? []
        : [["site.address", `https://${spec.siteAddress}:${PORTS.api}`] as const];
    const servers = new Map(server === undefined ? [...site, ...apiServerUrls(spec)] : [["trivet", server]]);
    await recordCertificate(args, user, role);
    process.stdout.write(dump(buildKubeconfig(servers, spec.certificates.root, pair), { lineWidth: -1 }));
  },
};

const importImages: Command = {
  name: "import",
  summary: "import container images from an archive into this box (needs root)",
  operands: "FILE",
  examples: {
    "trivet image import till.tar": `imports the output of docker save or podman save, and keeps it in ${IMAGES_DIRECTORY}`,
  },
  async run({ operand: file }) {
    const name = basename(file);
    if (!isArchiveName(name)) throw new UsageError(`${file} must end in .tar, .tar.gz or .tgz`);
    await readSpec();
    const hidden = join(IMAGES_DIRECTORY, `.${name}`);
    try {
      await copyFile(file, hidden);
      const copy = await open(hidden);
      await copy.chmod(0o600);
      await copy.sync().finally(() => copy.close());
      await callHost("add-image-archive", name);
    } catch (cause) {
      await rm(hidden, { force: true });
      throw new TrivetError("failed", `${file} was not imported: ${messageOf(cause)}`, { cause });
    }
    process.stdout.write(`Imported ${name} on this box.\n`);
  },
};

export const imageCommand: TopLevel<CommandGroup> = {
  name: "image",
  subcommands: [importImages],
};

/** `fdName` must match the `FileDescriptorName` in `systemd/kubernetes/trivet-kubernetes.socket`. */
const SOCKET = { fdName: "kubernetes", flag: "--standalone", idleMs: 20_000 };

export const kubernetesHostCommand: TopLevel<Command> = {
  name: "kubernetes-host",
  flags: [
    {
      name: "standalone",
      doc: "run without systemd, and start the Kubernetes components as child processes",
    },
    {
      name: "stop",
      doc: "stop Kubernetes and all pods on this box, then exit; a running agent restarts them",
    },
  ],
  examples: { "journalctl -u trivet-kubernetes": "shows the helper's log" },
  async run(args) {
    const { logger, signal } = startHelper();
    const isStandalone = args.has("standalone");
    const host = { supervisor: isStandalone ? new Children(logger) : SYSTEMD, logger };
    if (args.has("stop")) return stopKubernetes(host);
    const { server, isBusy } = createHostServer(host);
    const sockets = [{ server, fdName: SOCKET.fdName, path: isStandalone ? HOST_SOCKET : undefined }];
    await serveUntilIdle({ ...SOCKET, sockets, isBusy }, signal);
  },
};

/** Reads the spec that the root helper last applied to this box. Rejects with `command-failed`. */
async function readSpec(): Promise<BoxSpec> {
  try {
    return parseBoxSpec(JSON.parse(await readFile(SPEC_FILE, "utf8")));
  } catch (cause) {
    const message =
      systemErrorCode(cause) === "EACCES"
        ? "Permission denied: run this as root, or use a kubeconfig. Root can create one with: trivet kubeconfig --user NAME"
        : "Kubernetes is not running on this box. Check that the trivet-kubernetes package is installed, and see `trivet status`.";
    throw new TrivetError("command-failed", message, { cause });
  }
}
