// Measures the console's limits on time and CPU use. Run it on an idle machine with `make bench-console`.
//
// The effect on other clients is measured by replaying the console's requests without a browser. A user's browser runs
// on another machine, but here it would take CPU time from the server and from wrk.

import { execFile } from "node:child_process";
import { readFileSync, readdirSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import { launch, sees, withTab } from "./support/browser.js";
import { encode, startServer } from "./support/server.js";

const KEYS = Number(process.env.KEYS || 10_000_000);
const FOLDERS = 1000;
const PAGE_ROUNDS = 7;
const CPU_S = 20;

// The p99 latency of two equal runs can differ threefold, so a stable median needs many short rounds.
const GET_ROUNDS = 45;
const ROUND_S = 1;

// Chromium keeps starting a new context after it has returned the page. That work is not a part of loading the console.
const CONTEXT_START_MS = 1000;

/** @type {(() => unknown)[]} */
const cleanups = [];
const server = await startServer({ after: (cleanup) => cleanups.push(cleanup) }, "--in-memory");
const browser = await launch();

/** @param {number[]} values */
const median = (values) => values.toSorted((a, b) => a - b)[values.length >> 1];

/** @param {number} index */
const folder = (index) => `folder-${index % FOLDERS}/`;

/**
 * @param {string} name
 * @param {number} value
 * @param {string} limit
 * @param {boolean} passes
 */
function report(name, value, limit, passes) {
  console.log(`${name.padEnd(58)} ${value.toFixed(2).padStart(8)}   limit ${limit.padEnd(6)} ${passes ? "ok" : "MISSED"}`);
  if (!passes) process.exitCode = 1;
}

/**
 * Runs in the page. Resolves to the page's clock when the list has a link to `name`.
 * @param {string} name
 */
const whenListed = (name) =>
  new Promise((resolve) => {
    const isListed = () => [...document.querySelectorAll(".rows .key")].some((key) => key.textContent === name);
    new MutationObserver((_, observer) => {
      if (!isListed()) return;
      observer.disconnect();
      resolve(performance.now());
    }).observe(document, { childList: true, subtree: true });
  });

async function measurePages() {
  /** @type {number[]} */
  const loads = [];
  /** @type {number[]} */
  const openings = [];
  for (let round = 0; round < PAGE_ROUNDS; round++) {
    // A new context has an empty cache.
    const page = await browser.newPage();
    await page.addInitScript(`window.listed = (${whenListed})("${folder(0)}")`);
    await sleep(CONTEXT_START_MS);

    await page.goto(`${server.url}/ui/`);
    loads.push(await page.evaluate("listed"));
    // A user opens a folder only after the first screen has been painted.
    await page.evaluate(() => new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve))));
    const open = `location.hash = "#keys?prefix=${encode(folder(round))}"; const start = performance.now();`;
    openings.push(
      await page.evaluate(`{ ${open} (${whenListed})("${String(round).padStart(8, "0")}").then((end) => end - start) }`),
    );
    await page.close();
  }
  report("time until the first keys are shown (ms)", median(loads), "300", median(loads) <= 300);
  report("time to open a folder (ms)", median(openings), "50", median(openings) <= 50);
}

/** Returns the percentage of a core that the server uses. */
async function serverCpu() {
  const tasks = `/proc/${server.process?.pid}/task`;
  const nanoseconds = () =>
    readdirSync(tasks).reduce((sum, id) => sum + parseInt(readFileSync(`${tasks}/${id}/schedstat`, "utf8")), 0);
  const before = nanoseconds();
  await sleep(CPU_S * 1000);
  return (nanoseconds() - before) / (CPU_S * 1e7);
}

/** Measures the Overview, which polls the most. Returns the requests that it sent. */
async function measureCpu() {
  const idle = await serverCpu();
  /** @type {string[]} */
  const paths = [];
  await withTab(browser, server, { hash: "#overview" }, async (page) => {
    await sees(page, "sampled over");
    page.on("request", (request) => paths.push(...request.url().split("/v1/").slice(1)));
    const added = (await serverCpu()) - idle;
    report("server CPU for an open console (% of a core)", added, "1", added < 1);
  });
  return paths;
}

/**
 * Runs GETs with wrk, and meanwhile spreads `paths` over the round.
 * @param {string[]} paths
 */
async function runGets(paths) {
  const url = `${server.url}/v1/keys/${folder(0)}00000000`;
  const running = promisify(execFile)("wrk", ["-t1", "-c16", `-d${ROUND_S}s`, "--latency", url]);
  for (const path of paths) {
    await sleep((ROUND_S * 1000) / (paths.length + 1));

    // An open console asks only for the newest sample.
    await (await fetch(`${server.url}/v1/${path.replace(/since=\d+/, `since=${Date.now() - 1000}`)}`)).arrayBuffer();
  }
  const { stdout } = await running;
  const [, p99, unit] = stdout.match(/99%\s+([\d.]+)(us|ms|s)/) ?? [];
  return {
    rate: Number(stdout.match(/Requests\/sec:\s+([\d.]+)/)?.[1]),
    p99: Number(p99) * (unit === "us" ? 1 : unit === "ms" ? 1e3 : 1e6),
  };
}

/** @param {string[]} overviewPaths */
async function measureOtherClients(overviewPaths) {
  const polls = overviewPaths.slice(0, Math.ceil((overviewPaths.length * ROUND_S) / CPU_S));
  const [slowdowns, latencies] = /** @type {number[][]} */ ([[], []]);
  for (let round = 0; round < GET_ROUNDS; round++) {
    const folders = Array.from(
      { length: ROUND_S },
      (_, at) => `keys?delimiter=/&limit=200&prefix=${folder(round * ROUND_S + at)}`,
    );
    const [polled, alone, listed] = [await runGets(polls), await runGets([]), await runGets(folders)];
    slowdowns.push(alone.rate / polled.rate);
    latencies.push(listed.p99 / alone.p99);
  }
  // The target is 1.00, and 2% allows for the variation between rounds.
  report("slowdown of GETs by an open console (x)", median(slowdowns), "1.02", median(slowdowns) <= 1.02);
  report("p99 of GETs while a folder opens each second (x)", median(latencies), "1.1", median(latencies) <= 1.1);
}

try {
  console.log(`${KEYS} keys in ${FOLDERS} folders; medians of ${PAGE_ROUNDS} page loads and ${GET_ROUNDS} rounds of GETs`);
  await server.fill(KEYS, (index) => `${folder(index)}${String(index).padStart(8, "0")}`);
  // Listing makes the server build its ordered index, which is complete when the server is idle again.
  for (let round = 0; round < PAGE_ROUNDS; round++) await server.json("keys?delimiter=/&limit=200");
  while ((await serverCpu()) > 5) console.log("waiting for the server to become idle");
  await measurePages();
  await measureOtherClients(await measureCpu());
} finally {
  await browser.close();
  for (const cleanup of cleanups) await cleanup();
}
