import { render } from "preact";
import { useEffect, useState } from "preact/hooks";
import { FleetPage } from "./fleet-page.tsx";
import { SitePage } from "./site-page.tsx";

/** Head office's page. The part of the URL after `#` names a site, so that links and the back button work. */
function Office(): preact.JSX.Element {
  const [site, setSite] = useState(location.hash.slice(1));
  const [search, setSearch] = useState("");
  useEffect(() => {
    window.addEventListener("hashchange", () => setSite(location.hash.slice(1)));
  }, []);
  return site === "" ? (
    <FleetPage search={search} onSearch={setSearch} />
  ) : (
    <SitePage key={site} site={site} />
  );
}

render(<Office />, document.body);
