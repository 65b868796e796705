// Links to the prefixes that a token may read, for a view whose current prefix is not readable.

import { html } from "./preact.js";
import { href } from "./route.js";
import { KeyName } from "./widgets.js";

/** @param {Pick<ViewProps, "route" | "access">} props */
export const PrefixChoices = ({ route: { view, db }, access }) => html`
  <p>Choose a prefix that your token may read:</p>
  ${access.readable.map(
    (key) => html`<p><a href=${href({ view, db, prefix: key })}><${KeyName} bytes=${key} empty="All keys" /></a></p>`,
  )}`;
