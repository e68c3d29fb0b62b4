// pictures.py starts this script when the tutorial's job has ended. It saves screenshots in the current folder.
import { chromium } from "playwright-core";

const WIDTH = 1200;
const MARGIN = 12;

const [executablePath, url] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-lcd-text"] });
const page = await browser.newPage({ viewport: { width: WIDTH, height: 2400 }, colorScheme: "light" });
page.setDefaultTimeout(120_000);

const card = (name) => page.getByRole("region", { name }).first();

/** Save the page from its top to the end of a card. */
async function saveDownTo(lastCard, path) {
  await lastCard.waitFor();
  await page.locator("canvas").first().waitFor();
  const { y, height } = await lastCard.boundingBox();
  await page.screenshot({ path, clip: { x: 0, y: 0, width: WIDTH, height: y + height + MARGIN } });
}

try {
  await page.goto(`${url}/#/job/1`);
  await page.getByText("Finished").first().waitFor();
  await saveDownTo(card("Loss"), "page-job.png");
  // The README's picture has room for one row of charts.
  await page.evaluate(() => document.styleSheets[0].insertRule(".curves > :nth-child(n + 4) { display: none; }"));
  const [top, bottom] = [await card("Pipeline").boundingBox(), await card("Worker").boundingBox()];
  const clip = { x: 0, y: top.y - MARGIN, width: WIDTH, height: bottom.y + bottom.height - top.y + 2 * MARGIN };
  await page.screenshot({ path: "page-pipeline.png", clip });

  await page.getByRole("link", { name: "Case " }).first().click();
  await page.mouse.move(0, 0); // A chart shows the values under the pointer.
  await saveDownTo(card("Slash"), "page-case.png");
  await card("Audit").screenshot({ path: "page-ema.png" });
} finally {
  await browser.close();
}
