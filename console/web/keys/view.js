// The Keys view: a list of folders and keys, and the open value.

import { EMPTY, compare, toBase64Url } from "../lib/bytes.js";
import { useShortcuts } from "../lib/hooks.js";
import { lazy } from "../lib/lazy.js";
import { html, useState } from "../lib/preact.js";
import { folderOf, isFiltered, navigate } from "../lib/route.js";
import { KeyList } from "./list.js";

const ValuePanel = lazy(async () => (await import("./value.js")).ValuePanel);

/** @param {ViewProps} props */
export function KeysView({ route, info, access, restarts }) {
  const { db, key, prefix, delimiter } = route;
  // Counts the user's writes, so that the list reloads after each one.
  const [writes, setWrites] = useState(0);
  const onWrite = () => setWrites((count) => count + 1);
  // The open key can be one that does not exist. Creating it must open it anew.
  const [openings, setOpenings] = useState(0);
  const onCreate = (/** @type {Bytes} */ created) => {
    onWrite();
    if (key && !compare(key, created)) setOpenings(openings + 1);
    navigate({ db, delimiter, key: created });
  };
  useShortcuts({
    Escape() {
      if (route.revision) navigate({ ...route, revision: undefined });
      else if (key) navigate({ ...route, key: undefined });
      else if (isFiltered(route)) navigate({ ...route, pattern: undefined, type: undefined });
      else navigate({ ...route, prefix: folderOf(prefix.slice(0, -1), delimiter) });
    },
  });

  const hasHistory = info.features.includes("history");
  const canCreate = access.canWrite({ db, key: EMPTY });
  const hint = key
    ? "Your token does not allow reading this key."
    : `Select a key to see its value${canCreate ? ", or create one" : ""}.`;
  return html`
    <main class=${key && access.canRead({ db, key }) ? "keys has-value" : "keys"}>
      <${KeyList} route=${route} access=${access} writes=${writes + restarts} hasHistory=${hasHistory} onWrite=${onWrite}
        onCreate=${onCreate} />
      ${
        key && access.canRead({ db, key })
          ? html`<${ValuePanel} key="${db}/${toBase64Url(key)}/${openings}" place=${{ db, key }} route=${route}
            onWrite=${onWrite} canWrite=${access.canWrite({ db, key })} hasHistory=${hasHistory} />`
          : html`<p class="value centered quiet">${hint}</p>`
      }
    </main>`;
}
