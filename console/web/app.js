// The entry point: the header, the banner for outages, and the view that the URL selects.

import { KeysView } from "./keys/view.js";
import { getToken } from "./lib/api.js";
import { clock } from "./lib/format.js";
import { describeHealth, describeWarnings } from "./lib/health.js";
import { actionEvents, ignoreRepeatedPresses, useListener, useShortcuts } from "./lib/hooks.js";
import { lazy } from "./lib/lazy.js";
import { html, render, useEffect, useRef, useState } from "./lib/preact.js";
import { href, navigate, useRoute } from "./lib/route.js";
import { Dialog, Facts } from "./lib/widgets.js";
import { SignIn, signOut, useSession } from "./session.js";

/** @typedef {(access: ViewProps["access"]) => boolean} Permission */

/** @type {Permission} */
const readsKeys = (access) => access.readable.length > 0;

/** @type {{ view: string, title: string, View: unknown, isAllowed?: Permission }[]} */
const VIEWS = [
  { view: "overview", title: "Overview", View: lazy(async () => (await import("./overview/view.js")).OverviewView) },
  { view: "keys", title: "Keys", View: KeysView, isAllowed: readsKeys },
  {
    view: "live",
    title: "Live",
    View: lazy(async () => (await import("./live/view.js")).LiveView),
    isAllowed: (access) => readsKeys(access) || Boolean(access.whoami?.subscribe?.length),
  },
  { view: "server", title: "Server", View: lazy(async () => (await import("./server/view.js")).ServerView) },
  { view: "cli", title: "CLI", View: lazy(async () => (await import("./cli/view.js")).CliView), isAllowed: readsKeys },
  {
    view: "memory",
    title: "Memory",
    View: lazy(async () => (await import("./memory/view.js")).MemoryView),
    isAllowed: readsKeys,
  },
  {
    view: "clients",
    title: "Clients",
    View: lazy(async () => (await import("./clients/view.js")).ClientsView),
    isAllowed: (access) => access.isAdmin,
  },
];

const SHORTCUTS = {
  "Switch views": "1 – 7",
  "Search by prefix": "/",
  "Filter by pattern": "f",
  "Move through the list": "↑ ↓",
  "Open a key or folder": "Enter",
  "Edit the value": "e",
  "Save the value": "Ctrl S",
  "Create a key": "n",
  "Pause or resume Live": "p",
  "Complete a command": "Tab",
  "Leave a field, or go back": "Esc",
  "Show the shortcuts": "?",
};

const LATE_RESULTS_MAX = 5;

/** Shows the results of the actions that the user has left before they ended. */
function LateResults() {
  const [results, setResults] = useState(/** @type {import("./lib/hooks.js").LateResult[]} */ ([]));
  useListener(actionEvents, "result", (/** @type {CustomEvent} */ { detail }) =>
    setResults((earlier) => [...earlier, detail].slice(-LATE_RESULTS_MAX)),
  );

  return results.map(
    (result) => html`
      <p class="banner" role="alert">
        <a href=${result.hash || "#"}>An earlier action</a> ${result.isError ? "failed" : "ended"}: ${result.text}${" "}
        <button class="small" onClick=${() => setResults(results.filter((other) => other !== result))}>Dismiss</button>
      </p>`,
  );
}

function App() {
  const { needsToken, onSignIn, info, access, health, restarts, error, unreachableSince } = useSession();
  const route = useRoute(access.databases[0]);
  const [showsHelp, setShowsHelp] = useState(false);
  const views = VIEWS.filter(({ isAllowed }) => !isAllowed || !access.whoami || isAllowed(access));
  const current = views.find(({ view }) => view === (route.view || "keys")) ?? views[0];
  const { db } = route;
  // A subscription continues in other views, so the way back to Live leads to its channel.
  const channel = useRef(route.channel);
  if (current.view === "live") channel.current = route.channel;
  const routeTo = (/** @type {string} */ view) => ({ view, db, channel: view === "live" ? channel.current : undefined });

  useEffect(() => {
    document.title = `${needsToken ? "Sign in" : current.title} · kvd ${location.host}`;
  }, [current, needsToken]);
  useShortcuts({
    "?": () => setShowsHelp(true),
    ...Object.fromEntries(views.map(({ view }, index) => [index + 1, () => navigate(routeTo(view))])),
  });
  useListener(window, "keydown", (/** @type {KeyboardEvent} */ event) => {
    const field = /** @type {HTMLElement} */ (event.target);
    if (event.key === "Escape" && field.matches("input, textarea, select") && !field.closest("dialog")) field.blur();
  });

  const problem = unreachableSince ? `The server has not responded since ${clock(unreachableSince)}` : error?.message;
  const isUnhealthy = health?.healthy === false;
  const state = unreachableSince
    ? "Not responding"
    : isUnhealthy
      ? "Not healthy"
      : error
        ? "Failing"
        : health
          ? "Healthy"
          : "Health unknown";
  const dot = needsToken || !(health || error) ? "dot unknown" : isUnhealthy || error ? "dot down" : "dot";
  const shortcuts = Object.entries(SHORTCUTS).map(([action, keys]) => [action, html`<kbd>${keys}</kbd>`]);
  const isReady = info && (access.whoami || !current.isAllowed);
  return html`
    <header>
      <span class="logo">kvd</span>
      ${
        !needsToken &&
        html`
        <nav aria-label="Views">
          ${views.map(
            ({ view, title }) =>
              html`<a href=${href(routeTo(view))} aria-current=${view === current.view ? "page" : undefined}>${title}</a>`,
          )}
        </nav>`
      }
      <span class="right ${dot}" role="img" aria-label=${state} title=${state} />
      <span class="host">${location.host}${isUnhealthy && html` <span class="tag warn">${state}</span>`}</span>
      ${access.whoami?.name && html`<span class="identity quiet">${access.whoami.name}, ${access.summary}</span>`}
      <button class="help" aria-label="Keyboard shortcuts" onClick=${() => setShowsHelp(true)}>?</button>
      ${!needsToken && getToken() && html`<button onClick=${signOut}>Sign out</button>`}
    </header>
    ${
      isUnhealthy
        ? html`<p class="banner" role="alert">
          ${describeHealth(health)}${" "}
          ${current.view !== "server" && html`<a href=${href({ view: "server", db })}>Show the alarms</a>`}
        </p>`
        : !needsToken && problem && html`<p class="banner" role="alert">${problem}. Retrying…</p>`
    }
    ${health && describeWarnings(health).map((warning) => html`<p class="banner" role="alert">${warning}</p>`)}
    <${LateResults} />
    ${
      needsToken
        ? html`<${SignIn} onSignIn=${onSignIn} />`
        : isReady
          ? html`<${current.View} route=${{ ...route, view: current.view }} info=${info} access=${access} health=${health}
            restarts=${restarts} />`
          : html`<main class="centered quiet">Connecting…</main>`
    }
    ${
      showsHelp &&
      html`
      <${Dialog} title="Keyboard shortcuts" onClose=${() => setShowsHelp(false)}>
        <${Facts} facts=${Object.fromEntries(shortcuts)} />
      <//>`
    }`;
}

// The Content Security Policy allows only blob: images, which rules out /favicon.ico.
const ICON = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16"><rect width="16" height="16" rx="3" fill="#0b6b5c"/>
  <path d="M5 3v10M11 6l-6 4m2.5-1.5L11.5 13" stroke="#fff" stroke-width="2"/></svg>`;
const icon = URL.createObjectURL(new Blob([ICON], { type: "image/svg+xml" }));
document.head.append(Object.assign(document.createElement("link"), { rel: "icon", href: icon }));

ignoreRepeatedPresses();
document.getElementById("loading")?.remove();
render(html`<${App} />`, document.body);
