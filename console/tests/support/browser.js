// Opens the console in Chromium. Every tab fails its test if it logs a message or contacts another host.

import assert from "node:assert/strict";
import { existsSync, readFileSync } from "node:fs";
import { delimiter, join } from "node:path";
import { chromium } from "playwright-core";

import { encode } from "./server.js";

/** @typedef {import("playwright-core").Page} Page */

/** Only a failing test waits this long. */
const TIMEOUT_MS = 60_000;

function findChromium() {
  const candidates = (process.env.PATH ?? "")
    .split(delimiter)
    .flatMap((dir) => [join(dir, "chromium"), join(dir, "chromium-browser")]);
  return (
    process.env.CHROMIUM ?? candidates.find(existsSync) ?? assert.fail("chromium is not on PATH: install it, or set CHROMIUM")
  );
}

export const launch = () =>
  chromium.launch({
    executablePath: findChromium(),
    args: [
      "--disable-gpu",
      "--disable-quic",
      "--no-first-run",
      "--disable-background-networking",
      "--disable-component-update",
      "--disable-sync",
      "--host-resolver-rules=MAP kv.test 127.0.0.1",
    ],
  });

/**
 * @typedef {object} TabOptions
 * @property {string} [hash] The URL's fragment.
 * @property {string} [token] The token to sign in with.
 * @property {RegExp} [failures] The failed requests that the test provokes. Chromium logs each one, such as "status of 404".
 * @property {import("playwright-core").BrowserContextOptions} [context]
 */

/**
 * Runs `use` with a new tab, and then checks the tab's log and requests.
 * @param {import("playwright-core").Browser} browser
 * @param {{ url: string }} server
 * @param {TabOptions} options
 * @param {(page: Page) => Promise<void>} use
 */
export async function withTab(browser, server, { hash = "", token, failures, context: contextOptions }, use) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 720 }, ...contextOptions });
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  /** @type {string[]} */
  const complaints = [];
  page.on("pageerror", (error) => complaints.push(String(error.stack)));
  page.on("console", (message) => {
    const text = message.text();
    const isExpected = text.startsWith("Failed to load resource") && (failures?.test(text) || (token && text.includes("401")));
    // Chromium logs this warning for every page that is loaded over plain HTTP from a host other than localhost.
    const isAboutPlainHttp = text.startsWith("The Cross-Origin-Opener-Policy header has been ignored");
    if (!isExpected && !isAboutPlainHttp) complaints.push(`${text} (${message.location().url})`);
  });
  const { origin } = new URL(server.url);
  page.on("request", (request) => new URL(request.url()).origin === origin || complaints.push(`request to ${request.url()}`));
  try {
    await page.goto(`${server.url}/ui/${hash}`);
    if (token) await signIn(page, token);
    await use(page);
  } catch (error) {
    const text = await page.locator("body").innerText().catch(String);
    throw new Error(
      `${error}\nThe page shows:\n${text.replace(/\s+/g, " ").slice(0, 2000)}\n${[...new Set(complaints)].join("\n")}`,
      { cause: error },
    );
  } finally {
    await context.close();
  }
  assert.deepEqual(complaints, []);
}

/**
 * @param {Page} page
 * @param {string} token
 */
export async function signIn(page, token) {
  await page.getByLabel("Token").fill(token);
  await page.keyboard.press("Enter");
}

/** @param {string | Buffer} key */
export const keyHash = (key) => `#keys/${encode(key)}`;

/**
 * @param {Page} page
 * @param {string} hash
 */
export const go = (page, hash) => page.evaluate((to) => void (location.hash = to), hash);

/**
 * Waits until `text` is visible.
 * @param {Page | import("playwright-core").Locator} within
 * @param {string | RegExp} text
 */
export const sees = (within, text) => within.getByText(text).filter({ visible: true }).first().waitFor();

/**
 * Finds a button, in the open dialog if there is one.
 * @param {Page} page
 * @param {string} name
 */
export const button = (page, name) =>
  page.locator("dialog[open], body:not(:has(dialog[open]))").getByRole("button", { name, exact: true });

/**
 * @param {Page} page
 * @param {string} name
 */
export const region = (page, name) => page.getByRole("region", { name, exact: true });

/** @param {Page} page */
export const editor = (page) => page.getByRole("textbox", { name: "Text" });

/**
 * Returns the names in the key list.
 * @param {Page} page
 */
export const listed = (page) => page.locator(".rows .key").allTextContents();

/**
 * Clicks a button, and returns the file that it downloads.
 * @param {Page} page
 * @param {string} name
 */
export async function download(page, name) {
  const [file] = await Promise.all([page.waitForEvent("download"), button(page, name).click()]);
  return readFileSync(await file.path());
}

/**
 * @param {Page} page
 * @param {string | Buffer} content
 */
export const chooseFile = (page, content) =>
  page
    .locator("input[type=file]")
    .setInputFiles({ name: "upload", mimeType: "application/x-upload", buffer: Buffer.from(content) });
