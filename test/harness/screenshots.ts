import type { Page } from "playwright-core";
import type { Test } from "tap";
import { projectPath } from "./project.ts";

/** Saves the page in both colour schemes, for a desk and for a phone, in `.test-output/screenshots`. Checks that it never scrolls sideways. */
export async function takeScreenshots(t: Test, page: Page, name: string): Promise<void> {
  for (const width of [390, 1_280])
    for (const colorScheme of ["light", "dark"] as const) {
      await page.setViewportSize({ width, height: 900 });
      await page.emulateMedia({ colorScheme });
      const clip = { x: 0, y: 0, width, height: 1_500 };
      await page.screenshot({
        path: projectPath(".test-output/screenshots", `${name}-${colorScheme}-${width}.png`),
        fullPage: true,
        clip,
      });
      t.equal(await page.evaluate("document.documentElement.scrollWidth"), width, `${name} fits ${width} px`);
    }
}
