// JSON is highlighted, and editing its indented form changes only the edited bytes.

import assert from "node:assert/strict";
import { test } from "node:test";

import { indentJson } from "../web/keys/formats.js";
import { applyEdits } from "../web/keys/json.js";
import { matchItems } from "../web/lib/diff.js";
import { button, editor, go, keyHash, region, sees } from "./support/browser.js";
import { review } from "./support/review.js";
import { eventually } from "./support/server.js";
import { editorTest, inTab } from "./support/suite.js";

test("edits of the indented text keep the stored layout", () => {
  const long = Array.from({ length: 20_000 }, (_, index) => index).join(" ,");
  /** @type {[string, (indented: string) => string, string][]} */
  const cases = [
    [' {"a" :1.10,\t"b":[ ]}\n', (text) => text, ' {"a" :1.10,\t"b":[ ]}\n'],
    [' {"a" :1.10,\t"b":[ ]}\n', (text) => text.replace("1.10", "2"), ' {"a" :2,\t"b":[ ]}\n'],
    ['{"a":1}', (text) => text.replace("1", '1,\n  "b": [2, "x, y"]'), '{"a":1,"b":[2,"x, y"]}'],
    ['{"a": 1, "c": 3}', (text) => text.replace("1,", '1,\n  "b": 2,'), '{"a": 1, "b": 2, "c": 3}'],
    ['{"a":1,"b":2,"c":3}', (text) => text.replace('\n  "b": 2,', ""), '{"a":1,"c":3}'],
    ['{\n\t"a": 1,\n\t"a": "\\u00e9"\n}\n', (text) => text.replace("1", "null"), '{\n\t"a": null,\n\t"a": "\\u00e9"\n}\n'],
    [`[${long}]`, (text) => text.replace("0", "-1").replace("19999", "7"), `[${long.replace("0", "-1").replace("19999", "7")}]`],
    // Invalid JSON must not become valid JSON with another meaning.
    ["[1,2]", (text) => text.replace(",", ""), "[1\n  2]"],
    ['["a","b"]', (text) => text.replace('a"', "a"), '["a,\n  "b"]'],
  ];
  for (const [stored, edit, expected] of cases) {
    const indented = indentJson(stored);
    assert.equal(applyEdits(stored, indented, edit(indented)), expected);
  }
});

test("the comparison finds a longest common subsequence of all short sequences", () => {
  /** @type {(a: string[], b: string[]) => number} */
  const longest = (a, b) => {
    if (!a.length || !b.length) return 0;
    return a[0] === b[0] ? 1 + longest(a.slice(1), b.slice(1)) : Math.max(longest(a.slice(1), b), longest(a, b.slice(1)));
  };
  const sequences = Array.from({ length: 120 }, (_, index) => [...(index + 1).toString(3).slice(1)]);
  for (const a of sequences) {
    for (const b of sequences) {
      const pairs = [...matchItems(a, b)].sort(([first], [second]) => first - second);
      assert.equal(pairs.length, longest(a, b), `${a} ${b}`);
      assert.ok(pairs.every(([inB, inA], at) => inA in a && a[inA] === b[inB] && (!at || inA > pairs[at - 1][1])));
    }
  }
});

editorTest("JSON is highlighted as text, and edited in its indented form", async (server) => {
  const stored = `\ufeff{"id":12345678901234567890, "html":"<img src=x>","note":"${"a long line ".repeat(30)}","on":true}\r\n`;
  await server.set("json", stored, { "Content-Type": "application/json" });
  await inTab(server, { hash: keyHash("json") }, async (page) => {
    const texts = (/** @type {string} */ kind) => page.locator(`.json-${kind}`).allTextContents();
    await editor(page).waitFor();
    assert.deepEqual(await texts("name"), ['"id"', '"html"', '"note"', '"on"']);
    assert.deepEqual(await texts("literal"), ["12345678901234567890", "true"]);
    assert.equal(await page.locator("img").count(), 0);

    await button(page, "JSON").click();
    const field = page.getByRole("textbox", { name: "JSON" });
    const indented = await field.inputValue();
    await field.press("Control+End");
    await page.keyboard.press("ArrowLeft");
    await page.keyboard.press("ArrowLeft");
    await page.keyboard.type(',\n  "new": nul');
    await sees(page, "Not valid JSON");
    assert.deepEqual(await texts("invalid"), ["nul"]);
    await review(page, "json");
    await page.keyboard.type("l");
    await page.keyboard.press("Control+s");
    await sees(page, "Saved.");
    assert.equal(String(await server.get("json")), stored.replace("true", 'true, "new":null'));

    await field.fill("[");
    await button(page, "Discard changes").click();
    await eventually(async () => assert.equal(await field.inputValue(), indented.replace("true", 'true,\n  "new": null')));

    // The colored copy lines up with the textarea only if the textarea does not scroll by itself.
    await field.fill(`[${'\n  "a long line that has to wrap on a narrow screen, and more than once",'.repeat(80)}\n`);
    await page.setViewportSize({ width: 360, height: 740 });
    await field.press("Enter");
    assert.deepEqual(await field.evaluate((area) => [area.scrollTop, area.scrollHeight - area.clientHeight]), [0, 0]);
  });
});

editorTest("JSON on one line is compared by its fields", async (server) => {
  /** @type {[string, string, string[], string[]][]} */
  const cases = [
    ['{"a":1}', '{"a": 1}', ['{"a":1}'], ['{"a": 1}']],
    ['{"a":1}', '{"a":2', ['{"a":1}'], ['{"a":2']],
    ['{\n\t"a":1\n}', '{\n\t"a":2\n}', ['\t"a":1'], ['\t"a":2']],
    ['{\n\t"a":1,"b":2\n}', '\ufeff{"a":1,"b":3}\r\n', ['  "b": 2'], ['  "b": 3']],
    [
      '{"id":12345678901234567890,"name":"a, b","tags":["x"]}',
      '{"id":12345678901234567891,"name":"a, b","tags":["x","y"]}',
      ['  "id": 12345678901234567890,'],
      ['  "id": 12345678901234567891,', '    "y"'],
    ],
  ];
  await inTab(server, {}, async (page) => {
    for (const [index, [before, after, removed, added]] of cases.entries()) {
      const { headers } = await server.set(`json${index}`, before);
      await server.set(`json${index}`, after);
      const revision = headers.get("Kvd-Revision");
      await go(page, `${keyHash(`json${index}`)}?compare=${revision}`);
      await region(page, `Revision ${revision}`).waitFor();

      await eventually(async () => {
        assert.deepEqual(await page.locator("del").allTextContents(), removed);
        assert.deepEqual(await page.locator("ins").allTextContents(), added);
      });
    }
    await sees(page, "shown indented");
    await review(page, "json-comparison");
  });
});
