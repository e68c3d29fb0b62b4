// report.py starts this script in the run's folder. page.har keeps the page for the time after the network.
import { existsSync } from "node:fs";
import { chromium } from "playwright-core";

const WIDTH = 1200;
const MARGIN = 12;

const [executablePath, url] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-lcd-text"] });
try {
  const context = await browser.newContext({ viewport: { width: WIDTH, height: 2400 }, colorScheme: "light" });
  await context.routeFromHAR("page.har", { update: !existsSync("page.har"), updateContent: "embed" });
  const page = await context.newPage();
  page.setDefaultTimeout(120_000);
  await page.goto(url);
  await page.locator("canvas").first().waitFor();
  const { y, height } = await page.getByRole("region", { name: "Samples" }).boundingBox();
  await page.screenshot({ path: "page-run.png", clip: { x: 0, y: 0, width: WIDTH, height: y + height + MARGIN } });
  await context.close(); // This writes the recording.
} finally {
  await browser.close();
}
