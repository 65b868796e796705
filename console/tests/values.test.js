// The console never changes a byte that the user did not change.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";

import { button, chooseFile, download, editor, go, keyHash, region, sees } from "./support/browser.js";
import { eventually } from "./support/server.js";
import { editorTest, inTab } from "./support/suite.js";

/**
 * Types at the end of the open value, and saves it.
 * @param {import("playwright-core").Page} page
 * @param {string} text
 */
async function append(page, text) {
  await editor(page).press("Control+End");
  await page.keyboard.type(text);
  await page.keyboard.press("Control+s");
  await sees(page, "Saved.");
}

editorTest("saving text changes only what was typed", async (server) => {
  const cases = [
    ["lf", "a\nb\n", "\n"],
    ["crlf", "a\r\nb\r\n", "\r\n"],
    ["bom", "\ufeffa\r\nb", "\r\n"],
    ["two-boms", "\ufeff\ufeffa", "\n"],
    ["number", '{"n":123456789012345678901234567890, "f":1.10}', "\n"],
    ["unusual", "\n \t\0\x1b\u00a0\u2028\u0085\ufffde\u0301😀  ", "\n"],
    ["empty", "", "\n"],
  ];
  await inTab(server, {}, async (page) => {
    for (const [key, value, newline] of cases) {
      await server.set(key, value, { "Content-Type": "Text/X-Odd; Charset=latin1" });
      await go(page, keyHash(key));
      await page.getByRole("heading", { name: key, exact: true }).waitFor();
      await button(page, "Text").click();
      await append(page, "x\ny");
      assert.deepEqual(await server.kvcli("get", key), Buffer.from(`${value}x${newline}y`), key);
      assert.equal((await server.request(`keys/${key}`)).headers.get("Content-Type"), "Text/X-Odd; Charset=latin1");
    }
  });
});

editorTest("values that a textarea would change are shown as hex, and can only be replaced", async (server) => {
  const allBytes = Buffer.from([...Array(256).keys()]);
  const cases = {
    all: allBytes,
    mixed: Buffer.from("a\r\nb\n"),
    cr: Buffer.from("a\rb"),
    surrogate: Buffer.from([0xed, 0xa0, 0x80]),
  };
  await inTab(server, {}, async (page) => {
    for (const [key, value] of Object.entries(cases)) {
      await server.set(key, value, { "Content-Type": "text/x-kept" });
      await go(page, keyHash(key));
      await sees(
        region(page, "Hex"),
        value
          .subarray(0, 16)
          .toString("hex")
          .replace(/..(?!$)/g, "$& "),
      );
      await sees(page, "cannot be edited here");
      await page.keyboard.press("e");
      assert.equal(await editor(page).count(), 0);
      assert.deepEqual(await download(page, "Download"), value);
    }
    await button(page, "Replace").click();
    await chooseFile(page, allBytes);
    await button(page, "Replace").click();
    await sees(page, "256 bytes");
    assert.deepEqual(await server.kvcli("get", "surrogate"), allBytes);
    assert.equal((await server.request("keys/surrogate")).headers.get("Content-Type"), "text/x-kept");
  });
});

editorTest("a large value is read in parts, and downloaded and replaced whole", async (server) => {
  const [large, replacement] = [randomBytes(10_000_000), randomBytes(10_000_001)];
  await server.set("large", large);
  await server.set("medium", "€".repeat(40_000));
  await inTab(server, { hash: keyHash("large"), failures: /412/ }, async (page) => {
    await sees(page, "Bytes 1 to 65,536 of 10,000,000");
    await button(page, "Next").click();
    await sees(region(page, "Hex"), `00010000  ${large.toString("hex", 65536, 65537)}`);
    assert.ok((await download(page, "Download")).equals(large));
    await button(page, "Replace").click();
    await chooseFile(page, replacement);
    await button(page, "Replace").click();
    await sees(page, "of 10,000,001");
    assert.ok((await server.kvcli("get", "large")).equals(replacement));

    // Parts of different versions are never combined.
    await server.set("large", large);
    await button(page, "Next").click();
    await sees(page, "Someone else has changed this key");

    await go(page, keyHash("medium"));
    await sees(region(page, "Text"), "€€€");
    assert.equal(await editor(page).count(), 0, "a part of a value is not editable");
    await button(page, "Load all").click();
    await append(page, "!");
    assert.equal(String(await server.get("medium")), `${"€".repeat(40_000)}!`);
  });
});

editorTest("the JSON view changes only white space", async (server) => {
  await server.set(
    "json",
    '{"n":123456789012345678901234567890,"s":"a, \\"b\\": {\\u00e9} \\\\","e":[ ],"l":[1.0,1E3],"n":null}',
  );
  await inTab(server, { hash: keyHash("json") }, async (page) => {
    await button(page, "JSON").click();
    const members = [
      '"n": 123456789012345678901234567890',
      '"s": "a, \\"b\\": {\\u00e9} \\\\"',
      '"e": []',
      '"l": [\n    1.0,\n    1E3\n  ]',
    ];
    assert.equal(
      await page.getByRole("textbox", { name: "JSON" }).inputValue(),
      `{\n  ${members.join(",\n  ")},\n  "n": null\n}`,
    );
    assert.ok(await button(page, "Save").isDisabled());
  });
});

editorTest("raster images are displayed, but SVG is text", async (server) => {
  await server.set("svg", '<svg xmlns="http://www.w3.org/2000/svg" onload="console.log(1)"/>', {
    "Content-Type": "image/svg+xml",
  });
  await inTab(server, { hash: keyHash("svg") }, async (page) => {
    assert.match(await editor(page).inputValue(), /^<svg/);
    assert.equal(await button(page, "Image").count(), 0);
    for (const [width, type] of /** @type {const} */ ([
      [30, "png"],
      [40, "jpeg"],
    ])) {
      await server.set(type, await page.screenshot({ type, caret: "initial", clip: { x: 0, y: 0, width, height: 20 } }));
      await go(page, keyHash(type));
      await eventually(async () => assert.equal(await page.evaluate(() => document.querySelector("img")?.naturalWidth), width));
    }
    await server.set("large", Buffer.concat([await server.get("png"), Buffer.alloc(300_000)]));
    await go(page, keyHash("large"));
    await button(page, "Load all").click();
    await eventually(async () => assert.equal(await page.evaluate(() => document.querySelector("img")?.naturalWidth), 30));
  });
});

editorTest("a save keeps the expiry, and the expiry can be changed while editing", async (server) => {
  await server.set("session", "a", { "Kvd-TTL": "5h" });
  const expiry = async () => (await server.json("ttl/session")).ttl_ms;
  await inTab(server, { hash: keyHash("session") }, async (page) => {
    await append(page, "b");
    assert.equal(Math.round((await expiry()) / 3_600_000), 5);
    await editor(page).fill("unsaved");
    await button(page, "Expiry").click();
    await page.getByRole("textbox", { name: "Expires in" }).fill("7d");
    await button(page, "Set expiry").click();
    await sees(region(page, "Value"), "7 d");
    await button(page, "Save").click();
    await eventually(async () => assert.equal(String(await server.get("session")), "unsaved"));
    assert.equal(Math.round((await expiry()) / 86_400_000), 7);
    await page.getByText("Not saved").waitFor({ state: "detached" });
    await button(page, "Expiry").click();
    await page.keyboard.press("Enter");
    await page.getByRole("dialog").waitFor({ state: "detached" });
    assert.equal(Math.round((await expiry()) / 86_400_000), 7);
    await button(page, "Expiry").click();
    await page.getByRole("textbox", { name: "Expires in" }).clear();
    await button(page, "Set expiry").click();
    await page.getByText("Expires in").first().waitFor({ state: "detached" });
    assert.equal(await expiry(), null);
  });
});
