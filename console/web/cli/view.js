// The CLI view: runs Redis commands through the REST API, and shows their replies.

import { toBinary } from "../lib/bytes.js";
import { milliseconds } from "../lib/format.js";
import { useListener, useRequest } from "../lib/hooks.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/preact.js";
import { redis } from "../lib/redis.js";
import { navigate } from "../lib/route.js";
import { DatabaseSelect, Dialog } from "../lib/widgets.js";
import { splitArguments } from "./arguments.js";
import { findCommand, loadCommands } from "./docs.js";
import { Prompt } from "./prompt.js";
import { formatReply } from "./reply.js";

const ENTRIES_MAX = 100;
const HISTORY_MAX = 500;

const HELP = `Type a Redis command. Tab completes it, and ↑ recalls earlier commands.
Quote an argument with spaces as "a b" or 'a b'. Double quotes allow \\n and \\xHH.
HELP COMMAND describes a command, SELECT N changes the database, and CLEAR empties this panel.`;

/** The commands that need a confirmation, with their effects. */
const WARNINGS = new Map([
  ["FLUSHALL", "This deletes every key in all databases."],
  ["FLUSHDB", "This deletes every key in the selected database."],
  ["SWAPDB", "This swaps the keys of two databases for all clients."],
]);

/** @typedef {{ id: number, db: number, line: string, output?: string, isError?: boolean, durationMs?: number }} Exchange */

/** The transcript and the history outlive the view. They are never stored, because commands can contain secrets. */
const terminal = {
  exchanges: /** @type {Exchange[]} */ ([]),
  history: /** @type {string[]} */ ([]),
  nextId: 0,
  /** Commands run one at a time, in the order in which they were entered. */
  queue: Promise.resolve(),
  events: new EventTarget(),
};

/** @param {Omit<Exchange, "id">} fields */
function addExchange(fields) {
  const exchange = { id: terminal.nextId++, ...fields };
  terminal.exchanges = [...terminal.exchanges, exchange].slice(-ENTRIES_MAX);
  terminal.events.dispatchEvent(new Event("change"));
  return exchange;
}

function clear() {
  terminal.exchanges = [];
  terminal.events.dispatchEvent(new Event("change"));
}

/**
 * @param {number} db
 * @param {string} line
 */
function send(db, line) {
  const command = splitArguments(line);
  const exchange = addExchange({ db, line });
  terminal.queue = terminal.queue.then(async () => {
    const start = performance.now();
    try {
      const reply = await redis(db, command);
      // The reply to INFO is a report with many lines, and contains no stored data.
      const isReport = toBinary(command[0]).toUpperCase() === "INFO" && reply instanceof Uint8Array;
      exchange.output = isReport ? new TextDecoder().decode(reply).trim() : formatReply(reply);
    } catch (error) {
      exchange.output = `(error) ${/** @type {Error} */ (error).message}`;
      exchange.isError = true;
    }
    exchange.durationMs = performance.now() - start;
    terminal.events.dispatchEvent(new Event("change"));
  });
}

/** @param {ViewProps} props */
export function CliView({ route: { view, db }, access }) {
  const { data: commands = [], error } = useRequest((signal) => loadCommands(access.databases[0], signal), []);
  const [unconfirmed, setUnconfirmed] = useState(/** @type {{ line: string, warning: string } | null} */ (null));
  const log = /** @type {Ref<HTMLElement>} */ (useRef(null));
  const [change, setChange] = useState({});
  useListener(terminal.events, "change", () => setChange({}));
  useLayoutEffect(() => {
    log.current?.scrollTo(0, log.current.scrollHeight);
  }, [change]);

  /** @param {string} topic */
  function help(topic) {
    if (!topic) return HELP;
    const command = findCommand(commands, topic);
    if (!command) throw new Error(`The server has no command ${topic}.`);
    const described = command.subcommands.length ? command.subcommands : [command];
    return described.map(({ name, syntax, summary }) => `${name} ${syntax}\n  ${summary}`).join("\n");
  }

  /** @param {string[]} words */
  function select(words) {
    const number = access.databases.find((known) => String(known) === words.join(" "));
    if (number === undefined) throw new Error(`SELECT needs one of these databases: ${access.databases.join(", ")}.`);
    navigate({ view, db: number }, "replace");
    return "OK";
  }

  /** @param {string} line */
  function run(line) {
    const [first, ...words] = splitArguments(line).map(toBinary);
    if (first === undefined) return;
    const name = first.toUpperCase();
    const warning = WARNINGS.get(name);

    if (name === "CLEAR") clear();
    else if (name === "HELP") addExchange({ db, line, output: help(words.join(" ")) });
    else if (name === "SELECT") addExchange({ db, line, output: select(words) });
    else if (warning) setUnconfirmed({ line, warning });
    else send(db, line);

    if (terminal.history.at(-1) !== line) terminal.history.push(line);
    if (terminal.history.length > HISTORY_MAX) terminal.history.shift();
  }

  return html`
    <main class="cli">
      <h1 class="hidden">Command line</h1>
      <div class="bar">
        <${DatabaseSelect} databases=${access.databases} db=${db}
          onChange=${(/** @type {number} */ to) => navigate({ view, db: to }, "replace")} />
        <button class="right" onClick=${clear}>Clear</button>
      </div>
      ${error && html`<p class="bad" role="alert">Completion is not available. ${error.message}</p>`}
      <div ref=${log} class="panel transcript" role="log" aria-label="Replies" tabindex="0">
        ${!terminal.exchanges.length && html`<pre class="quiet wrap">${HELP}</pre>`}
        ${terminal.exchanges.map(
          (exchange) => html`
          <div key=${exchange.id}>
            <p>
              <code class="wrap"><span class="quiet">db ${exchange.db}›</span> <strong>${exchange.line}</strong></code>
              ${exchange.durationMs !== undefined && html`<small>${milliseconds(exchange.durationMs)}</small>`}
            </p>
            <pre class=${exchange.isError ? "wrap bad" : "wrap"}>${exchange.output ?? "Running…"}</pre>
          </div>`,
        )}
      </div>
      <${Prompt} commands=${commands} history=${terminal.history} onRun=${run} />
      ${
        unconfirmed &&
        html`
        <${Dialog} title="Run this command?" submit="Run" isDangerous onSubmit=${async () => send(db, unconfirmed.line)}
          onClose=${() => setUnconfirmed(null)}>
          <p><code class="wrap">db ${db}› <strong>${unconfirmed.line}</strong></code></p>
          <p>${unconfirmed.warning}</p>
        <//>`
      }
    </main>`;
}
