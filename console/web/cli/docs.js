// Reads the server's COMMAND DOCS, and completes command lines from them.

import { redis } from "../lib/redis.js";

/**
 * @typedef {object} CommandDoc
 * @property {string} name The name in upper case, such as "GET" or "CONFIG GET".
 * @property {string} syntax
 * @property {string} summary
 * @property {string} complexity
 * @property {string[]} keywords
 * @property {boolean} startsWithKey
 * @property {CommandDoc[]} subcommands
 *
 * @typedef {{ word: string, summary?: string }} Suggestion
 * @typedef {{ name: string, type: string, token?: string, flags: string[], children: Argument[] }} Argument
 */

/**
 * @param {any} reply
 * @returns {any}
 */
const toText = (reply) =>
  Array.isArray(reply) ? reply.map(toText) : reply instanceof Uint8Array ? new TextDecoder().decode(reply) : reply;

/**
 * In RESP2, a map is an array of alternating names and values.
 * @param {any[]} flat
 * @returns {[string, any][]}
 */
const pairsOf = (flat) => Array.from({ length: flat.length / 2 }, (_, index) => [flat[2 * index], flat[2 * index + 1]]);

/**
 * @param {any[]} flat
 * @returns {Argument}
 */
function argumentOf(flat) {
  const { name, type, token, flags = [], arguments: children = [] } = Object.fromEntries(pairsOf(flat));
  return { name, type, token, flags, children: children.map(argumentOf) };
}

/**
 * @param {Argument} argument
 * @returns {string}
 */
function syntaxOf({ name, type, token, flags, children }) {
  const isOptional = flags.includes("optional");
  let value = children.length ? children.map(syntaxOf).join(type === "oneof" ? " | " : " ") : name;
  if (type === "oneof" && (token || !isOptional)) value = `<${value}>`;
  if (flags.includes("multiple")) value += isOptional ? " …" : ` [${value} …]`;

  const text = [token, type !== "pure-token" && value].filter(Boolean).join(" ");
  return isOptional ? `[${text}]` : text;
}

/**
 * @param {Argument} argument
 * @returns {string[]}
 */
const keywordsOf = ({ token, children }) => [...(token ? [token] : []), ...children.flatMap(keywordsOf)];

/**
 * @param {any[]} flat
 * @returns {CommandDoc[]}
 */
function commandsOf(flat) {
  const commands = pairsOf(flat).map(([name, fields]) => {
    const { summary, complexity, arguments: flatArguments = [], subcommands = [] } = Object.fromEntries(pairsOf(fields));
    /** @type {Argument[]} */
    const parameters = flatArguments.map(argumentOf);
    return {
      name: name.toUpperCase().replace("|", " "),
      syntax: parameters.map(syntaxOf).join(" "),
      summary,
      complexity,
      keywords: [...new Set(parameters.flatMap(keywordsOf))],
      startsWithKey: parameters[0]?.type === "key",
      subcommands: commandsOf(subcommands),
    };
  });
  return commands.sort((a, b) => (a.name < b.name ? -1 : 1));
}

/**
 * @param {number} db
 * @param {AbortSignal} signal
 */
export const loadCommands = async (db, signal) => commandsOf(toText(await redis(db, ["COMMAND", "DOCS"], signal)));

/**
 * Returns the command or subcommand that a line starts with.
 * @param {CommandDoc[]} commands
 * @param {string} line
 */
export function findCommand(commands, line) {
  const [first, second] = line.trim().toUpperCase().split(/\s+/, 2);
  const command = commands.find(({ name }) => name === first);
  return command?.subcommands.find(({ name }) => name === `${first} ${second}`) ?? command;
}

/**
 * Returns the commands, subcommands or keywords that can replace the last word of a line.
 * @param {CommandDoc[]} commands
 * @param {string} line
 * @returns {Suggestion[]}
 */
export function suggest(commands, line) {
  const words = line.trimStart().toUpperCase().split(/\s+/);
  const last = words[words.length - 1];
  const command = findCommand(commands, words.slice(0, -1).join(" "));
  const named = (/** @type {CommandDoc} */ { name, summary }) => ({ word: name.slice(name.indexOf(" ") + 1), summary });

  /** @type {Suggestion[]} */
  let candidates = [];
  if (words.length === 2 && command?.subcommands.length) candidates = command.subcommands.map(named);
  else if (!last) return [];
  else if (words.length === 1) candidates = commands.map(named);
  else if (command && !(words.length === 2 && command.startsWithKey)) candidates = command.keywords.map((word) => ({ word }));
  return candidates.filter(({ word }) => word.startsWith(last));
}
