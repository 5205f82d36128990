import { t } from "tap";
import { parseRegistry, Repository } from "../../../agent/desk/fleet/registry.ts";
import { repositoryUrl } from "../../../agent/protocol/apps/catalog.ts";
import type { Fleet } from "../../../agent/server/fleet/fleet-file.ts";

t.test("repositoryUrl() nests names, except on Docker Hub", async (t) => {
  const urls = {
    "https://office.example:8443": "https://office.example:8443/v2/apps/till/",
    "https://ghcr.io/acme/shop/": "https://ghcr.io/v2/acme/shop/apps/till/",
    "https://docker.io.example/acme": "https://docker.io.example/v2/acme/apps/till/",
    "https://docker.io/acme": "https://registry-1.docker.io/v2/acme/apps-till/",
    "https://index.docker.io/acme/shop/": "https://registry-1.docker.io/v2/acme/shop-apps-till/",
    "https://registry-1.docker.io/acme/eu/shop": "https://registry-1.docker.io/v2/acme/eu-shop-apps-till/",
  };
  for (const [registry, url] of Object.entries(urls)) t.equal(repositoryUrl(registry, "apps/till"), url);
});

t.test("a registry that cannot serve a fleet is refused, also if it was put into fleet.json", async (t) => {
  const refusals = {
    "https://123456789012.dkr.ecr.eu-west-1.amazonaws.com/shop": /ECR .* expire/,
    "https://123456789012.dkr.ecr-fips.us-east-1.amazonaws.com": /ECR .* expire/,
    "https://123456789012.dkr.ecr.cn-north-1.amazonaws.com.cn": /ECR .* expire/,
    "https://123456789012.dkr-ecr.eu-west-1.on.aws": /ECR .* expire/,
    "https://docker.io/": /Docker Hub .* account/,
  };
  for (const [registry, message] of Object.entries(refusals)) {
    t.throws(() => parseRegistry(registry), message);
    t.throws(() => new Repository({ registry, authorities: null } as Fleet, "apps/till", null, {}), message);
  }
  t.ok(parseRegistry("https://public.ecr.aws/acme"), "the sites need no password for a public repository");
});
