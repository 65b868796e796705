// Prepares collections, and operates the member table and its dialogs.

import assert from "node:assert/strict";

import { button, go, keyHash, region } from "./browser.js";
import { eventually } from "./server.js";

/**
 * @typedef {import("./browser.js").Page} Page
 * @typedef {import("./server.js").Server} Server
 */

/**
 * @param {Server} server
 * @param {string} path
 * @param {unknown} body
 */
const post = (server, path, body) =>
  server.request(path, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) });

/**
 * @param {Server} server
 * @param {string} key
 * @param {string} type
 * @param {Api.Member[]} members
 */
export const add = (server, key, type, members) => post(server, `add/${key}`, { type, members });

/**
 * Runs a Redis command as another client.
 * @param {Server} server
 * @param {(string | number | { base64: string })[]} command
 */
export const send = async (server, ...command) => (await (await post(server, "redis", command)).json()).result;

/**
 * @param {Page} page
 * @param {string} key
 */
export async function open(page, key) {
  await go(page, keyHash(key));
  await page.getByRole("heading", { name: key, exact: true }).waitFor();
  await page.locator('.members[aria-busy="false"]').waitFor();
}

/**
 * Returns the text of each row, without its buttons.
 * @param {Page} page
 */
export const rows = (page, name = "Members") =>
  region(page, name)
    .locator("tbody tr")
    .evaluateAll((all) => all.map((row) => Array.from(row.querySelectorAll("code"), (cell) => cell.textContent ?? "")));

/**
 * Waits until the table starts with these rows.
 * @param {Page} page
 * @param {string[][]} expected
 */
export const startsWith = (page, expected) =>
  eventually(async () => assert.deepEqual((await rows(page)).slice(0, expected.length), expected));

/**
 * Waits until the table has exactly these rows.
 * @param {Page} page
 * @param {string[][]} expected
 */
export const shows = (page, expected) => eventually(async () => assert.deepEqual(await rows(page), expected));

/**
 * Clicks a button in the first row that has a cell with this text.
 * @param {Page} page
 * @param {string} text
 * @param {string} name
 */
export const clickInRow = (page, text, name) =>
  page
    .locator(".members tr", { has: page.getByText(text, { exact: true }) })
    .getByRole("button", { name })
    .first()
    .click();

/**
 * Returns the last text field of the dialog that has this label.
 * @param {Page} page
 * @param {string} name
 */
export const field = (page, name) => page.getByRole("dialog").getByRole("textbox", { name, exact: true }).last();

/**
 * @param {Page} page
 * @param {Record<string, string>} texts The text for each label.
 */
export async function fill(page, texts) {
  for (const [name, text] of Object.entries(texts)) await field(page, name).fill(text);
}

/**
 * Submits the dialog, and waits until it has succeeded.
 * @param {Page} page
 * @param {string} name
 */
export async function submit(page, name) {
  await button(page, name).click();
  await page.getByRole("dialog").waitFor({ state: "detached" });
}
