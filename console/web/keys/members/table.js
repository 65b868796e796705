// The table of members. Every cell has one line, so a long value neither squeezes other columns nor makes its row taller.

import { count, remaining } from "../../lib/format.js";
import { useNow } from "../../lib/hooks.js";
import { textOf, timeOfId } from "../../lib/members.js";
import { html } from "../../lib/preact.js";

/** If the entries of a stream have more field names, all fields share one column. */
const FIELD_COLUMNS_MAX = 12;

/**
 * A column's style is "fill" to take the remaining width, "whole" to never be cut off, "secondary" to be hidden on a
 * phone, "time" to take two lines on a phone, "number" or "quiet".
 * @template Row
 * @typedef {{ title: Children, style?: string, cell: (row: Row) => Children }} Column
 */

/**
 * @template Row
 * @param {{ columns: Column<Row>[], rows: Row[], actions?: (row: Row) => Children, isCurrent?: (row: Row) => boolean }} props
 */
export const Grid = ({ columns, rows, actions, isCurrent }) => html`
  <table>
    <thead><tr>
      ${columns.map(({ title, style }) => html`<th class=${style}>${title}</th>`)}
      ${actions && html`<th class="actions"><span class="hidden">Actions</span></th>`}
    </tr></thead>
    <tbody>
      ${rows.map(
        (row) => html`
        <tr aria-current=${isCurrent?.(row) ? "true" : undefined}>
          ${columns.map(({ style, cell }) => html`<td class=${style}><code>${cell(row)}</code></td>`)}
          ${actions && html`<td class="actions">${actions(row)}</td>`}
        </tr>`,
      )}
    </tbody>
  </table>`;

/** @param {{ expiresAt: number }} props */
const Remaining = ({ expiresAt }) => remaining(expiresAt, useNow());

/** @param {Api.Member} member */
const fieldText = ({ field, field_b64 }) => textOf(field, field_b64);

/** @param {Api.Member} member */
const valueText = ({ value, value_b64 }) => textOf(value, value_b64);

/**
 * Returns a column for each field name of a stream, if that shows every field.
 * @param {MemberRow[]} rows
 * @returns {Column<MemberRow>[]}
 */
function fieldColumns(rows) {
  const entries = rows.map(({ member }) => (member.fields ?? []).slice(0, FIELD_COLUMNS_MAX + 1).map(fieldText));
  const names = [...new Set(entries.flat())];
  const repeatsName = entries.some((entry) => new Set(entry).size < entry.length);
  if (names.length > FIELD_COLUMNS_MAX || repeatsName) {
    const pairText = (/** @type {Api.Member} */ pair) => `${fieldText(pair)}=${valueText(pair)}`;
    return [{ title: "Fields", style: "fill", cell: ({ member }) => member.fields?.slice(0, 100).map(pairText).join("  ") }];
  }

  return names.map((name, index) => ({
    title: html`<code>${name}</code>`,
    style: index === names.length - 1 ? "fill" : undefined,
    cell: ({ member }) => valueText(member.fields?.find((pair) => fieldText(pair) === name) ?? {}),
  }));
}

/**
 * @param {CollectionType} type
 * @param {MemberRow[]} rows
 * @returns {Column<MemberRow>[]}
 */
export function columnsOf(type, rows) {
  /** @type {Record<string, Column<MemberRow>>} */
  const { rank, field, value, score, expiry, time, id } = {
    rank: { title: type === "list" ? "Index" : "Rank", style: "whole number quiet", cell: (row) => count(row.rank) },
    field: { title: "Field", cell: ({ member }) => fieldText(member) },
    value: { title: "Value", style: "fill", cell: ({ member }) => valueText(member) },
    score: { title: "Score", style: "whole number", cell: ({ member }) => String(member.score) },
    expiry: {
      title: "Expires in",
      style: "whole",
      cell: ({ member }) => member.expires_at_ms && html`<${Remaining} expiresAt=${member.expires_at_ms} />`,
    },
    time: { title: "Time", style: "whole time", cell: ({ member }) => timeOfId(member.id ?? "") },
    id: { title: "ID", style: "whole quiet", cell: ({ member }) => member.id },
  };

  if (type === "hash") return rows.some(expiry.cell) ? [field, value, expiry] : [field, value];
  if (type === "list") return [rank, value];
  if (type === "zset") return [rank, value, score];
  if (type === "set") return [value];
  const identity = rows.some(time.cell) ? [time, { ...id, style: "whole quiet secondary" }] : [id];
  return [...identity, ...fieldColumns(rows)];
}
