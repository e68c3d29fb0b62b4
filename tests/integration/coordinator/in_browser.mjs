// in_browser.py starts this script, and does what each printed line asks for.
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
  const waitForText = (selector, text) => page.locator(selector).filter({ hasText: text }).waitFor();

  await page.goto(url);
  await waitForText("#jobs", /\d\.\d\d TEST/);
  await page.locator("#jobs a").first().click();
  await waitForText("#waits-for", "a worker for stage 1");

  console.log("train");
  await waitForText("#tiles", /10 of 20.*1\.500.*1\.750/);
  await waitForText("#findings", "<b>The distance is 9.1.</b>");
  await waitForText("#grid", /on the roster.*on the roster/);
  assert.equal(await page.locator("#chart canvas").count(), 1);

  console.log("slash");
  await waitForText("#findings", "upheld");
  await waitForText("#grid", "vacant");
  await page.screenshot({ path: "desktop.png", fullPage: true });
  assert.deepEqual(errors, []);

  await page.emulateMedia({ colorScheme: "dark" });
  await page.setViewportSize({ width: 390, height: 1100 });
  console.log("stop");
  await waitForText("#error", "These figures are from");
  await page.screenshot({ path: "phone.png", fullPage: true });
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390);
} finally {
  await browser.close();
}
