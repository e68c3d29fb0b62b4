// test_browser.py starts this script. Each line of the input names an action, and a line of output has its result.
import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import axe from "axe-core";
import { chromium } from "playwright-core";
import { TestWallet } from "./wallet.mjs";

const SCREENS = { desktop: { width: 1280, height: 800 }, phone: { width: 360, height: 740 } };

const browser = await chromium.launch({ executablePath: process.argv[2], args: ["--disable-gpu", "--disable-quic"] });
// A shared network has a self-signed certificate, and its visitors click through the browser's warning.
const context = await browser.newContext({
  ignoreHTTPSErrors: true,
  permissions: ["clipboard-read", "clipboard-write"],
});
const page = await context.newPage();
page.setDefaultTimeout(180_000); // A slash needs a second verifier to start torch, which is slow on a loaded machine.
let origin = "";
let wallet = null;
let problems = [];
page.on("pageerror", (error) => problems.push(error.message));
page.on("console", (message) => ["error", "warning"].includes(message.type()) && problems.push(message.text()));
page.on("request", (request) => new URL(request.url()).origin !== origin && problems.push(`asked ${request.url()}`));

async function findViolations() {
  if (!(await page.evaluate("'axe' in window"))) await page.evaluate(axe.source);
  const { violations } = await page.evaluate("axe.run({ resultTypes: ['violations'], preload: false })");
  return violations.map(({ id, impact, nodes }) => `${impact} ${id}: ${nodes[0].html} ${nodes[0].failureSummary}`);
}

const actions = {
  async open(url) {
    origin = new URL(url).origin;
    await page.goto(url);
  },

  async waitForText(...texts) {
    for (const text of texts) {
      await page
        .waitForFunction((wanted) => document.body.innerText.includes(wanted), text, { polling: 200 })
        .catch(async () => assert.fail(`"${text}" is not on the page:\n${await page.innerText("body")}`));
    }
  },

  async assertNoText(text) {
    assert.ok(!(await page.innerText("body")).includes(text), `"${text}" is on the page`);
  },

  /** Check that no stranger's text has become a link, a command to copy, a control character or a tall box. */
  async assertHarmless() {
    assert.equal(await page.locator("main a:not([href^='#/']), code:has-text('evil')").count(), 0);
    assert.doesNotMatch((await page.title()) + (await page.innerText("body")), /\p{Bidi_Control}|\x1b|\p{M}{5}/u);
    const heights = await page.locator(".run, blockquote").evaluateAll((all) => all.map((box) => box.offsetHeight));
    assert.ok(heights.length > 0 && Math.max(...heights) < 400, `the heights are ${heights}`);
  },

  async clickLink(name) {
    await page.getByRole("link", { name }).first().click();
  },

  async clickButton(name) {
    await page.getByRole("button", { name }).click();
  },

  async assertLink(name, url) {
    assert.equal(await page.getByRole("link", { name }).getAttribute("href"), url);
  },

  async installWallet(key, names) {
    wallet = new TestWallet(key);
    await wallet.install(page, names);
  },

  addNode(chainId, url) {
    wallet.nodes.set(chainId, url);
  },

  chooseChain(chainId) {
    wallet.chainId = chainId;
  },

  neverAnswer(method) {
    wallet.ignoredMethod = method;
  },

  async enterAmount(amount) {
    await page.getByLabel("Amount").fill(amount);
    await page.keyboard.press("Enter");
  },

  async pledge(amount) {
    await page.getByLabel("Amount").fill(amount);
    await page.getByRole("button", { name: "Pledge TEST" }).click();
  },

  async expectTransaction(to, data) {
    const { request } = await wallet.waitForPrompt();
    assert.deepEqual([request.to, request.data, request.value], [to.toLowerCase(), data, undefined]);
  },

  async decide(isConfirmed) {
    (await wallet.waitForPrompt()).decide(isConfirmed);
  },

  /** Check the number of the grid's workers whose text has some words. */
  async countWorkers(text, expected) {
    assert.equal(await page.locator("a.worker", { hasText: text }).count(), expected, text);
  },

  /** Return the steps at which the loss chart has marks of a kind. */
  readMarks(label) {
    const series = page.getByRole("img", { name: "loss by step" }).evaluate((chart) => chart.settings.series);
    return series.then((all) => all.find((line) => line.label === label).points.map(([step]) => step));
  },

  readStyle(selector, property) {
    return page.locator(selector).evaluate((node, name) => getComputedStyle(node)[name], property);
  },

  /** Check that the first screen of a desktop shows a text. */
  async assertOnFirstScreen(text) {
    await page.setViewportSize(SCREENS.desktop);
    const bottom = await page.getByText(text).first().evaluate((node) => node.getBoundingClientRect().bottom + scrollY);
    assert.ok(bottom < SCREENS.desktop.height, `"${text}" ends at ${bottom}`);
  },

  /** Wait until the page has scrolled an element to the top half of the screen. */
  async waitForScrollTo(selector) {
    const isNearTop = (wanted) => document.querySelector(wanted)?.getBoundingClientRect().top < innerHeight / 2;
    await page.waitForFunction(isNearTop, selector);
  },

  /** Click a worker in the grid, and wait until its metrics are on the screen. */
  async chooseWorker(id, chart) {
    await page.locator(`a.worker[data-key="${id}"]`).click();
    await page.locator(`a.worker[data-key="${id}"][aria-current]`).waitFor();
    await page.getByRole("img", { name: chart }).first().waitFor();
    await page.waitForFunction(() => document.getElementById("worker").getBoundingClientRect().top < innerHeight);
  },

  async hoverChart(name) {
    await page.getByRole("img", { name }).first().hover();
  },

  async search(query) {
    await page.getByRole("searchbox").fill(query);
    await page.keyboard.press("Enter");
  },

  async waitForHash(hash) {
    await page.waitForFunction((wanted) => location.hash.toLowerCase() === wanted, hash.toLowerCase(), { polling: 20 });
  },

  async readCopy(name) {
    await page.getByRole("button", { name }).click();
    return page.evaluate(() => navigator.clipboard.readText());
  },

  async copy(name, expected) {
    assert.equal(await actions.readCopy(name), expected);
  },

  /** Press Enter on a control, and return the position of the page just before. */
  async pressEnter(role, name) {
    await page.locator("main").getByRole(role, { name }).last().focus();
    const top = await page.evaluate(() => scrollY);
    await page.keyboard.press("Enter");
    return top;
  },

  async goBack() {
    await page.goBack();
  },

  /** Return the text of the focused element, and the position of the page. */
  readPlace() {
    return page.evaluate(() => [document.activeElement.innerText, scrollY]);
  },

  async focusAndScroll(name) {
    await page.getByRole("link", { name }).first().focus();
    await page.evaluate(() => {
      scrollTo(0, 200);
      window.before = { focused: document.activeElement, canvas: document.querySelector("canvas") };
    });
  },

  async assertUndisturbed() {
    const state = () => [document.activeElement === before.focused, before.canvas.isConnected, scrollY > 0];
    assert.deepEqual(await page.evaluate(state), [true, true, true]);
  },

  /** Check the present view on each screen and in each color scheme, and save screenshots. */
  async checkLayout(name, numCharts = 0) {
    // A chart's data comes from the event index, which can lag behind the texts that the test has waited for.
    if (numCharts) await page.locator("canvas").nth(numCharts - 1).waitFor({ state: "attached" });
    for (const [screen, size] of Object.entries(SCREENS).reverse()) {
      for (const colorScheme of ["light", "dark"]) {
        const label = `${name}-${screen}-${colorScheme}`;
        await page.setViewportSize(size);
        await page.emulateMedia({ colorScheme });
        // The accessibility check and a screenshot are slow. These two variants cover both layouts and both palettes.
        if ((screen === "phone") === (colorScheme === "dark")) {
          assert.deepEqual(await findViolations(), [], label);
          await page.screenshot({ path: `${label}.png`, fullPage: true, caret: "initial" });
        }
        assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), size.width, `${label} overflows`);
      }
    }
    assert.equal(await page.locator("canvas").count(), numCharts);
    assert.equal(await page.locator("main img").count(), 0);
    assert.doesNotMatch(await page.innerText("body"), /undefined|null|NaN|\[object/);
  },

  /** Let all requests whose address has this text fail, or none if it is null. */
  async failRequests(text) {
    await page.unrouteAll();
    if (text) await page.route((url) => url.href.includes(text), (route) => route.abort());
  },

  /** The browser itself logs each request that fails. */
  ignoreFailedRequests() {
    problems = problems.filter((problem) => !problem.startsWith("Failed to load resource"));
  },

  assertNoProblems() {
    assert.deepEqual(problems, []);
  },
};

try {
  for await (const line of createInterface({ input: process.stdin })) {
    const [action, ...parameters] = JSON.parse(line);
    try {
      console.log(JSON.stringify({ result: (await actions[action](...parameters)) ?? null }));
    } catch (error) {
      console.log(JSON.stringify({ error: error.stack })); // The next test may use this browser too.
    }
  }
} finally {
  await browser.close();
  process.stdin.destroy();
}
