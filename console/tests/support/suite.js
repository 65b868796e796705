// Shares one browser among the tests of a file.

import { after } from "node:test";

import { launch, withTab } from "./browser.js";

export const browser = await launch();
after(() => browser.close());

export const inTab = withTab.bind(null, browser);
