// A collection with a million members can be paged, searched and edited.

import assert from "node:assert/strict";
import { test } from "node:test";

import { button, sees } from "./support/browser.js";
import { add, clickInRow, fill, open, rows, send, startsWith, submit } from "./support/members.js";
import { startServer } from "./support/server.js";
import { inTab } from "./support/suite.js";

const BATCH_MEMBERS = 10_000;

test("a list with a million elements", async (t) => {
  // Finding a moved element scans the list, which a debug build on a busy machine does slowly.
  const server = await startServer(t, "--in-memory", "--set", "script.time_max=60s");
  for (let first = 0; first < 1_000_000; first += BATCH_MEMBERS) {
    await add(
      server,
      "jobs",
      "list",
      Array.from({ length: BATCH_MEMBERS }, (_, index) => ({ value: `job ${first + index}.` })),
    );
  }

  await inTab(server, {}, async (page) => {
    await open(page, "jobs");
    await sees(page, "1 to 100 of 1,000,000 elements");
    assert.equal((await rows(page)).length, 100);

    await page.getByRole("searchbox").fill("job 999998.");
    await startsWith(page, [["999,998", "job 999998."]]);
    await sees(page, "1 match in 1,000,000 elements");

    await page.getByRole("searchbox").fill("");
    await page.getByLabel("Order").selectOption("End first");
    await startsWith(page, [["999,999", "job 999999."]]);
    await clickInRow(page, "job 999998.", "Edit");
    await fill(page, { Value: "edited" });
    await send(server, "LPOP", "jobs", 10);
    await submit(page, "Save");
    await clickInRow(page, "edited", "Remove");
    await submit(page, "Remove");
    await button(page, "Next").click();
    await sees(page, "101 to 200 of 999,989 elements");
  });
  assert.deepEqual(await send(server, "LRANGE", "jobs", -2, -1), ["job 999997.", "job 999999."]);
});
