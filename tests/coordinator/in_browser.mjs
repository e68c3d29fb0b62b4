// Started by in_browser.py, which does what each printed line asks for.
import assert from "node:assert/strict";
import { chromium } from "playwright-core";

const [executablePath, url] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
try {
  const page = await browser.newPage({ viewport: { width: 1200, height: 900 } });
  const errors = [];
  page.setDefaultTimeout(90_000);
  page.on("pageerror", (error) => errors.push(error.message));
  page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
  const sees = (where, text) => page.locator(where).filter({ hasText: text }).waitFor();

  await page.goto(url);
  await sees("#status", /no new step for 10 minutes.*sentinel job close NAME 1/);
  await sees("#readout", "One step in 1,000");
  await sees("#money", /Budget \d+\.\d\d tokens/);

  console.log("ban");
  await sees("#workers", "computed nothing. 3 verifiers recomputed the result. It lost 50.00 tokens");
  const numbers = page.locator("#verdicts details");
  assert.equal(await numbers.innerText(), "Numbers");
  await page.locator("#verdicts summary").press("Enter");
  await page.screenshot({ path: "desktop.png", fullPage: true });

  const plot = page.locator(".u-over");
  for (const shown of [/One step in \d\d? is/, "Every step is shown"]) {
    await plot.dragTo(plot, { sourcePosition: { x: 300, y: 50 }, targetPosition: { x: 320, y: 50 } });
    await sees("#readout", shown);
  }
  await page.locator("#unzoom").click();
  await sees("#readout", "One step in 1,000");

  console.log("finish");
  await sees("#status", /finished.*sentinel job pull 1/);
  assert.match(await numbers.innerText(), /<b>l1 9<\/b>/, "opened numbers stay open, and are text");
  assert.deepEqual(errors, []);

  await page.emulateMedia({ colorScheme: "dark" });
  await page.setViewportSize({ width: 390, height: 1100 });
  console.log("stop");
  await sees("#trouble", /These figures are old.*sentinel doctor/);
  await page.screenshot({ path: "phone.png", fullPage: true });
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390);
} finally {
  await browser.close();
}
