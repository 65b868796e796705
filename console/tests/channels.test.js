// The Live view follows channels and patterns.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, go, region, sees } from "./support/browser.js";
import { send } from "./support/members.js";
import { review } from "./support/review.js";
import { eventually, startServer, startWithTokens } from "./support/server.js";
import { inTab } from "./support/suite.js";

/** @typedef {import("playwright-core").Page} Page */

/**
 * Returns the channel, the message and the size of each row.
 * @param {Page} page
 */
const rows = (page) =>
  region(page, "Messages")
    .locator("tbody tr")
    .evaluateAll((all) => all.map((row) => Array.from(row.children, (cell) => cell.textContent).slice(1)));

/**
 * @param {Page} page
 * @param {string[][]} expected
 */
const shows = (page, expected) => eventually(async () => assert.deepEqual(await rows(page), expected));

/**
 * @param {Page} page
 * @param {string} text
 */
async function follow(page, text) {
  await page.getByLabel("Channel or pattern").fill(text);
  await Promise.all([page.waitForResponse(/subscribe\//), button(page, "Follow").click()]);
}

/**
 * Returns the number of subscribers that received the message.
 * @param {import("./support/server.js").Server} server
 * @param {string} channel One character for each byte.
 * @param {string} message One character for each byte.
 */
const publish = (server, channel, message) => send(server, "PUBLISH", { base64: btoa(channel) }, { base64: btoa(message) });

test("a pattern's messages are shown as text, within bounds, until the user leaves", async (t) => {
  const server = await startServer(t, "--in-memory");
  await inTab(server, { hash: "#live" }, async (page) => {
    await button(page, "Channels").click();
    await page.getByRole("link", { name: "All channels" }).waitFor();
    await follow(page, "news.*");
    await sees(page, "Following");

    await publish(server, "other", "x");
    await publish(server, "news.a,b", "<img src=x>,\n\ndata: \xff");
    await publish(server, "news.empty", "");
    await publish(server, "news.long", "x".repeat(1_000_000));
    await shows(page, [
      ["news.long", `${"x".repeat(600)}…`, "977 KiB"],
      ["news.empty", "", "0 B"],
      ["news.a,b", "<img src=x>,\\n\\ndata: \\xff", "21 B"],
    ]);
    await review(page, "channels");

    await button(page, "Pause").click();
    await send(server, "EVAL", "for n = 1, 300 do redis.call('PUBLISH', 'news.many', n) end", 0);
    await sees(page, "300 messages since the pause");
    assert.equal((await rows(page)).length, 3);
    await button(page, "Resume").click();
    await sees(page, "the last 200 are shown");
    const latest = await rows(page);
    assert.deepEqual([latest.length, latest[0][1]], [200, "300"]);

    await button(page, "Keys").click();
    await sees(page, "Watching");
    await eventually(async () => assert.equal(await publish(server, "news.late", "x"), 0));
  });
});

test("a subscription receives what the CLI view publishes", async (t) => {
  const server = await startServer(t, "--in-memory");
  await inTab(server, { hash: "#live?channel=news" }, async (page) => {
    await sees(page, "Following");
    await page.getByRole("link", { name: "CLI", exact: true }).click();
    await page.getByRole("combobox", { name: "Command" }).fill("PUBLISH news hello");
    await page.keyboard.press("Enter");
    await sees(page, "(integer) 1");
    await page.getByRole("link", { name: "Live" }).click();
    await shows(page, [["news", "hello", "5 B"]]);
  });
});

test("channels with unusual names are followed exactly", async (t) => {
  const server = await startServer(t, "--in-memory");
  const cases = [
    { typed: "a/b c%2F#", channel: "a/b c%2F#", shown: "a/b c%2F#", other: "a" },
    { typed: "..", channel: "..", shown: "..", other: "ab" },
    { typed: "\\x00\\xff", channel: "\x00\xff", shown: "\\x00\\xff", other: "\x00" },
    { typed: "a\\*", channel: "a*", shown: "a*", other: "ab" },
  ];
  await inTab(server, { hash: "#live?channel=" }, async (page) => {
    for (const { typed, channel, shown, other } of cases) {
      await follow(page, typed);
      await publish(server, other, "wrong");
      await publish(server, channel, "right");
      await shows(page, [[shown, "right", "5 B"]]);
    }
  });
});

test("an interruption is marked as a gap, and the subscription resumes", async (t) => {
  const server = await startServer(t, "--in-memory");
  await inTab(server, { hash: "#live?channel=jobs", failures: /net::ERR_|503/ }, async (page) => {
    await sees(page, "Following");
    await server.kill("SIGTERM");
    await sees(page, /Messages may have been missed.*the server is stopping/);

    await server.start();
    await sees(page, "Following");
    await publish(server, "jobs", "after");
    await eventually(async () =>
      assert.deepEqual(
        (await rows(page)).map(([channel]) => channel),
        ["jobs", "gap"],
      ),
    );
  });
});

test("a token is offered its own channels, and is told about the others", async (t) => {
  const server = await startWithTokens(t);
  const cases = [
    { grant: ["--read=shop:", "--read=a[1]"], pattern: "shop:*", channel: "shop:orders" },
    { grant: ["--subscribe=alerts.*"], pattern: "alerts.*", channel: "alerts.disk" },
  ];
  for (const [index, { grant, pattern, channel }] of cases.entries()) {
    const token = await server.kvd("token", "create", `user${index}`, ...grant);
    await inTab(server, { token, hash: "#live?channel=", failures: /403/ }, async (page) => {
      const offers = region(page, "Messages").getByRole("link");
      await offers.first().waitFor();
      assert.deepEqual(await offers.allTextContents(), [pattern]);
      await offers.click();
      await sees(page, "Following");
      await publish(server, channel, "x");
      await shows(page, [[channel, "x", "1 B"]]);

      const refusal = page.waitForResponse(/subscribe\//);
      await go(page, "#live?channel=secret");
      const { detail } = await (await refusal).json();
      await sees(page.getByRole("status"), detail);
      assert.equal(await page.getByText("Retrying").count(), 0);
    });
  }
});
