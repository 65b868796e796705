// The Clients view lists and closes the connections of a server and of a cluster.

import assert from "node:assert/strict";
import { once } from "node:events";
import { connect } from "node:net";
import { join } from "node:path";
import { test } from "node:test";

import { button, region, sees } from "./support/browser.js";
import { submit } from "./support/members.js";
import { review } from "./support/review.js";
import { Server, eventually, startCluster, startWithTokens } from "./support/server.js";
import { inTab } from "./support/suite.js";

/**
 * Opens a connection, sends `text`, and waits for the first response.
 * @param {import("node:test").TestContext} t
 * @param {import("node:net").NetConnectOpts} target
 * @param {string} text
 */
async function openConnection(t, target, text) {
  const socket = connect(target);
  t.after(() => socket.destroy());
  // The server can close a connection with a reset.
  socket.on("error", (/** @type {NodeJS.ErrnoException} */ error) => assert.equal(error.code, "ECONNRESET"));

  socket.write(text);
  await once(socket, "data");
  return socket.resume();
}

/**
 * @param {import("playwright-core").Page} page
 * @param {string} text
 */
const row = (page, text) => region(page, "Connections").getByRole("row").filter({ hasText: text });

/**
 * @param {import("playwright-core").Page} page
 * @param {string} text
 */
const clickClose = (page, text) => row(page, text).getByRole("button", { name: "Close" }).click();

test("connections are listed, searched and closed", async (t) => {
  const server = new Server(t, ["--in-memory"]);
  const path = join(server.dir, "resp.sock");
  server.args.push("--resp", `unix:${path}`);
  await server.start();
  const worker = await openConnection(t, { path }, "CLIENT SETNAME <b>worker-1</b>\r\n");
  worker.write("BLPOP jobs 0\r\n");
  const listener = await openConnection(t, { path }, "CLIENT SETNAME listener\r\nSUBSCRIBE news\r\n");

  await inTab(server, { hash: "#clients", failures: /404/ }, async (page) => {
    await sees(row(page, "<b>worker-1</b>"), "blocked");
    await sees(row(page, "<b>worker-1</b>"), "blpop");
    await sees(row(page, "listener"), "subscribed");
    await review(page, "clients");

    await page.setViewportSize({ width: 360, height: 740 });
    assert.equal(await page.locator(".table").evaluate((table) => table.scrollWidth - table.clientWidth), 0);
    await clickClose(page, "worker-1");
    await review(page, "close-client");
    await submit(page, "Close connection");
    await eventually(() => assert.ok(worker.destroyed));
    await row(page, "worker-1").waitFor({ state: "detached" });
    assert.ok(!listener.destroyed);

    await clickClose(page, "listener");
    listener.destroy();
    await page.locator("td", { hasText: "listener" }).waitFor({ state: "detached" });
    await button(page, "Close connection").click();
    await sees(page, "This connection is already closed.");
    await button(page, "Cancel").click();

    for (let number = 0; number < 250; number++) await openConnection(t, { path }, `CLIENT SETNAME pool-${number}\r\n`);
    await sees(page, /25\d connections, the 200 with the most memory are shown/);
    assert.equal(await page.locator("tbody tr").count(), 200);
    await page.getByLabel("Search connections").fill("POOL-249");
    await sees(page, "1 match");
    assert.deepEqual(await page.locator("tbody td:first-child code").allTextContents(), ["pool-249"]);
  });
});

test("the focus and Close stay with their client, also if another client gets its row or its ID", async (t) => {
  const server = new Server(t, ["--in-memory"]);
  const path = join(server.dir, "resp.sock");
  server.args.push("--resp", `unix:${path}`);
  await server.start();
  const earlier = await openConnection(t, { path }, "CLIENT SETNAME earlier\r\n");
  await openConnection(t, { path }, "CLIENT SETNAME chosen\r\n");

  await inTab(server, { hash: "#clients", failures: /net::ERR_|503/ }, async (page) => {
    await row(page, "chosen").getByRole("button").focus();
    earlier.destroy();
    await row(page, "earlier").waitFor({ state: "detached" });
    await page.keyboard.press("Enter");
    await sees(page.getByRole("dialog"), "chosen");

    await server.kill();
    await server.start();
    for (const name of ["first", "second"]) await openConnection(t, { path }, `CLIENT SETNAME ${name}\r\n`);
    await button(page, "Close connection").click();
    await sees(page, "This connection is already closed.");
    assert.match(JSON.stringify(await server.json("clients")), /"second"/);
  });
});

test("only an admin has the view", async (t) => {
  const server = await startWithTokens(t);
  await inTab(server, { token: server.token, hash: "#clients" }, (page) => sees(region(page, "Connections"), /^ops$/));

  const token = await server.kvd("token", "create", "writer", "--write");
  await inTab(server, { token, hash: "#clients" }, async (page) => {
    await sees(page, "read and write");
    const views = await page.locator("header nav a").allTextContents();
    assert.deepEqual(views, ["Overview", "Keys", "Live", "Server", "CLI", "Memory"]);
  });
});

test("a cluster's connections are listed together, and closed on their own member", async (t) => {
  const [first, second, third] = await startCluster(t);
  const [host, port] = third.address.split(":");
  const watch = await openConnection(t, { host, port: Number(port) }, `GET /v1/watch HTTP/1.1\r\nHost: ${third.address}\r\n\r\n`);
  const address = `${watch.localAddress}:${watch.localPort}`;
  /** @type {Api.Cluster} */
  const { members } = await first.json("cluster");
  const member = members.find((one) => one.address === third.peerAddress)?.id;

  await inTab(second, { hash: "#clients", failures: /503/ }, async (page) => {
    await sees(row(page, address), "streaming");
    assert.equal(await row(page, address).locator("td:nth-child(9)").textContent(), String(member));
    await clickClose(page, address);
    await submit(page, "Close connection");
    await eventually(() => assert.ok(watch.destroyed));

    await third.kill();
    await first.set("key", "x");
    await sees(page, `The connections of member ${member} are not shown.`);
    await sees(region(page, "Connections"), "HTTP");
    await review(page, "clients-cluster");
  });
});
