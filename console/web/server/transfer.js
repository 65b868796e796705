// Exports keys to a file, and imports them from one.

import { DATABASES } from "../lib/access.js";
import { hasStatus, request, requestJson, saveFile, SERVER_URL } from "../lib/api.js";
import { escapeKey, toBase64Url, unescapeKey } from "../lib/bytes.js";
import { count, plural, size } from "../lib/format.js";
import { useAction } from "../lib/hooks.js";
import { html, useState } from "../lib/preact.js";
import { databaseSize } from "../lib/stats.js";
import { Card, Outcome, withFields } from "../lib/widgets.js";
import { checkExport, declaredKeys } from "./export-file.js";

/** A link cannot carry a token, so an export has to fit in the tab's memory. */
const EXPORT_BYTES_MAX = 256 * 1024 * 1024;

/** @param {number[]} databases */
const databaseOptions = (databases) => databases.map((db) => html`<option value=${db}>Database ${db}</option>`);

/**
 * Returns the body's chunks, or null if the body is too large.
 * @param {Response} response
 */
async function readLimited(response) {
  const reader = response.body?.getReader();
  const chunks = [];
  for (let total = 0; total <= EXPORT_BYTES_MAX;) {
    const chunk = (await reader?.read())?.value;
    if (!chunk) return chunks;
    chunks.push(chunk);
    total += chunk.length;
  }
  await reader?.cancel();
  return null;
}

/** @param {{ access: ViewProps["access"], stats: Api.Stats }} props */
export function Export({ access, stats }) {
  const action = useAction();
  const [command, setCommand] = useState("");
  const firstPrefix = access.readable.toSorted((a, b) => a.length - b.length)[0];

  /**
   * @param {string} db
   * @param {Bytes} prefix
   */
  async function download(db, prefix) {
    setCommand("");
    const stored = db === "all" ? stats.key_bytes + stats.value_bytes : databaseSize(stats, Number(db)).bytes;
    const mayFit = prefix.length > 0 || stored <= EXPORT_BYTES_MAX;
    const query = { db, prefix_b64: toBase64Url(prefix), libraries: db === "all" && !prefix.length ? "true" : undefined };
    const chunks = mayFit && (await readLimited(await request("export", { query })));
    if (chunks) {
      const file = new Blob(chunks);
      const keys = await declaredKeys(file);
      if (keys === null) throw new Error("The export ended early, so it was not saved. Try again.");
      saveFile([file], "kvd-export.ndjson");
      const hasLibraries = (await file.slice(0, 100).text()).includes('"libraries":{');
      return `Exported ${plural(keys, "key")}${hasLibraries ? " and the function libraries" : ""} (${size(file.size)}).`;
    }
    const argument = prefix.length ? ` --escapes -- '${escapeKey(prefix, true).replaceAll("'", "\\x27")}'` : "";
    setCommand(`kvcli --url ${SERVER_URL} export --db ${db} -f kvd-export.ndjson${argument}`);
    return `The export is larger than ${size(EXPORT_BYTES_MAX)}. Run this command instead:`;
  }
  return html`
    <${Card} title="Export">
      <form onSubmit=${withFields(({ db, prefix }) => action.run(async () => download(db, unescapeKey(prefix))))}>
        <label>From<select name="db">
          ${access.databases.length === DATABASES.length && html`<option value="all">All databases</option>`}
          ${databaseOptions(access.databases)}
        </select></label>
        <label>
          Prefix<input name="prefix" defaultValue=${escapeKey(firstPrefix)} placeholder="All keys" spellcheck=${false} />
        </label>
        <button>Export</button>
        <${Outcome} action=${action} />
        ${command && html`<pre class="wrap">${command}</pre>`}
      </form>
    <//>`;
}

/**
 * Says whether a failed import has written keys, and removes the server's advice on `skip`, which the console does not offer.
 * @param {import("../lib/api.js").ApiError} error
 * @param {boolean} isPartitioned
 */
function explainFailedImport(error, isPartitioned) {
  const cause = error.message
    .replace(/; items processed before the error: \d+; resume with skip=\d+$|\.$/, "")
    .replace("skip one more item", `run kvcli import --mode insert --skip ${(error.itemsDone ?? 0) + 1}`);
  // A batch that spans partitions, or that fails in the store, can be written in part.
  const wroteNothing = error.itemsDone === 0 && (hasStatus(error, 400, 422) || (hasStatus(error, 403) && !isPartitioned));
  const outcome = wroteNothing
    ? "Nothing was imported."
    : "Keys before the error may have been imported. Fix the cause, and import the whole file again.";
  return new Error(`${cause}. ${outcome}`);
}

/** @param {{ access: ViewProps["access"], isPartitioned: boolean }} props */
export function Import({ access, isPartitioned }) {
  const action = useAction();
  async function upload(/** @type {Record<string, any>} */ { file, db, mode }) {
    const { body, contentType } = await checkExport(file, db !== "");
    const headers = { "Content-Type": contentType };
    const result = await requestJson("import", { method: "POST", query: { db, mode }, headers, body }).catch((error) => {
      throw explainFailedImport(error, isPartitioned);
    });
    return `Imported: ${count(result.created)} created, ${count(result.replaced)} replaced, ${count(result.skipped)} skipped.`;
  }
  return html`
    <${Card} title="Import">
      <form onSubmit=${withFields((fields) => action.run(() => upload(fields)))}>
        <label>File from an export<input name="file" type="file" required /></label>
        <div class="pair">
          <label>
            Into<select name="db"><option value="">As in the file</option>${databaseOptions(access.databases)}</select>
          </label>
          <label>
            Existing keys<select name="mode">
              <option value="insert">Keep</option><option value="upsert">Overwrite</option>
            </select>
          </label>
        </div>
        <button>Import</button>
        <${Outcome} action=${action} />
      </form>
    <//>`;
}
