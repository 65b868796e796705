// The part of the Live view that shows the messages of a channel, or of the channels that match a pattern.

import { escapeKey, toBinary, utf8 } from "../lib/bytes.js";
import { clock, size } from "../lib/format.js";
import { useShortcuts } from "../lib/hooks.js";
import { html, useLayoutEffect, useMemo, useRef } from "../lib/preact.js";
import { href, navigate } from "../lib/route.js";
import { KeyName, Table, withFields } from "../lib/widgets.js";
import { FeedControls, useFeed } from "./feed.js";
import { subscribe } from "./subscribe.js";

/**
 * Returns the widest patterns that the token may follow, as the user would type them.
 * @param {ViewProps["access"]} access
 */
function permittedPatterns({ isAdmin, whoami, readable }) {
  // A backslash in a token's pattern is already an escape of the glob.
  if (!isAdmin && whoami?.subscribe) return whoami.subscribe.map((glob) => escapeKey(utf8(glob)).replaceAll("\\\\", "\\"));

  // The server compares a pattern with a prefix only up to the pattern's first special character.
  const plain = readable.filter((prefix) => !/[*?[\\]/.test(toBinary(prefix)));
  return [...new Set(plain.map((prefix) => `${escapeKey(prefix)}*`))];
}

/** @param {ViewProps} props */
export function Messages({ route, access }) {
  const { channel = "" } = route;
  const feed = useFeed(channel ? subscribe.bind(null, channel) : undefined, [channel, access], { outlivesView: true });

  const rows = useMemo(() => feed.rows.map(row), [feed.rows]);
  const link = (/** @type {string} */ pattern) => html`
    <p>
      <a href=${href({ ...route, channel: pattern })}>${pattern === "*" ? "All channels" : html`<code>${pattern}</code>`}</a>
    </p>`;
  const patterns = permittedPatterns(access);
  const hint = patterns.length ? "Enter a channel or a pattern, or follow:" : "Enter a channel that your token may follow.";
  return html`
    <div class="bar">
      <${ChannelField} route=${route} />
      ${channel && html`<${FeedControls} feed=${feed} noun="message" />`}
    </div>
    <section class="card messages" aria-label="Messages">
      ${
        channel
          ? html`<${Table} columns=${["Received", "Channel", "Message", "Size#"]} rows=${rows}
            empty="No messages yet. Messages are not stored, so only new ones appear here." />`
          : html`<p>${hint}</p>${patterns.map(link)}`
      }
    </section>`;
}

/**
 * Edits the route's channel. Publishers can see a subscription, so it starts only when the form is submitted.
 * @param {{ route: Route }} props
 */
function ChannelField({ route }) {
  const input = /** @type {Ref<HTMLInputElement>} */ (useRef(null));
  useLayoutEffect(() => {
    if (input.current) input.current.value = route.channel ?? "";
  }, [route.channel]);
  useShortcuts({ "/": () => input.current?.focus() });

  return html`
    <form class="search" autocomplete="off" onSubmit=${withFields(({ channel }) => navigate({ ...route, channel }))}>
      <label>
        <input ref=${input} name="channel" aria-label="Channel or pattern" placeholder="Channel, or a pattern: news.*"
          spellcheck=${false} autocapitalize="off" />
      </label>
      <button>Follow</button>
    </form>`;
}

/** @param {Message} message */
function row({ time, channel, text, size: bytes }) {
  if (!channel) return [clock(time), html`<span class="tag warn">gap</span>`, text, ""];
  return [
    clock(time),
    html`<${KeyName} bytes=${channel} empty="(empty name)" />`,
    html`<code class="wrap">${text}</code>`,
    size(bytes),
  ];
}
