// Checks the accessibility of the current page in each layout, and saves screenshots for people to review.

import assert from "node:assert/strict";
import { join } from "node:path";
import axe from "axe-core";

const LAYOUTS = /** @type {const} */ ([
  { layout: "narrow", colorScheme: "light", width: 360, height: 740 },
  { layout: "dark", colorScheme: "dark", width: 1280, height: 800 },
  { layout: "light", colorScheme: "light", width: 1280, height: 800 },
]);

/**
 * axe-core checks names, labels, landmarks and the contrast of the computed styles.
 * @param {import("playwright-core").Page} page
 * @param {string} name
 */
export async function review(page, name) {
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(axe.source);
  for (const { layout, colorScheme, width, height } of LAYOUTS) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height });
    // The views scroll inside the window, so the window has to grow to show all cards.
    const hidden = await page.locator("main").evaluate((main) => main.scrollHeight - main.clientHeight);
    await page.setViewportSize({ width, height: height + hidden });
    await page.screenshot({
      path: join(process.env.SCREENSHOTS ?? "../target/console-screenshots", `${name}-${layout}.png`),
      caret: "initial",
    });

    /** @type {axe.AxeResults} */
    const { violations } = await page.evaluate(
      'axe.run({ preload: false, runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa"] })',
    );
    const found = violations.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`);
    assert.deepEqual(found, [], `${name}, ${layout}`);
    const tooWide = await page
      .locator("html, header, main")
      .evaluateAll((all) => all.some((one) => one.scrollWidth > one.clientWidth));
    assert.ok(!tooWide, `${name}, ${layout}: the page scrolls sideways`);
  }
}
