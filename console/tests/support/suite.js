// Shares one browser among the tests of a file, and runs the editor's tests on each kind of server.

import { after, test } from "node:test";

import { launch, withTab } from "./browser.js";
import { startCluster, startServer } from "./server.js";

export const browser = await launch();
after(() => browser.close());

export const inTab = withTab.bind(null, browser);

/**
 * Runs a test on a standalone server, and on a follower of a cluster. Both keep history.
 * @param {string} name
 * @param {(server: import("./server.js").Server) => Promise<void>} run
 */
export function editorTest(name, run) {
  test(name, async (t) => run(await startServer(t, "--history", "5")));
  test(`${name}, in a cluster`, async (t) => run((await startCluster(t))[1]));
}
