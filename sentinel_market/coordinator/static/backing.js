// The card in which a visitor backs a run: the warnings, and then a wallet's controls or the commands.

import { element } from "./dom.js";
import { card, commandItem, descriptionList, emptyState, installLink, note, notice } from "./components.js";
import { connect, explainError, wallets } from "./wallet.js";

const REFUND_HELP = {
  funding: "You can take your pledge back until the pool is full.",
  full: "The pool is full, so the pledges stay in it. The refunds open after the run, or if no job is posted in time.",
  running: "The refunds open after the run. Each backer then withdraws its share of the unspent budget.",
  interrupted: "The refunds open once the organizer can no longer continue the run.",
  expired: "Each backer withdraws its own pledge.",
  ended: "Each backer withdraws its share of the unspent budget, and again if more pay is returned.",
};
const HIGH_PRICES = "At these prices, only sentinel job pledge with --allow-high-prices takes a pledge.";
const UNCONFIRMED = "This page takes pledges once the chain has confirmed the pool's opening.";
const UNCHECKED_PRICES = "It refuses prices that are high or cannot be compared, unless you add --allow-high-prices.";
const IS_LOCAL = ["localhost", "127.0.0.1", "[::1]"].includes(location.hostname);

const hasHighPrice = ({ prices }) => prices.some((price) => price.is_high);
const takesPledges = ({ summary }) => summary.state === "funding" && !summary.problem;

/** Run the action of a button. The view's `session` keeps the backer, the newest message, and whether it is busy. */
export async function runWalletAction({ action, wallet }, { run, session, redraw }) {
  if (session.isBusy) return;
  const report = (text, tone = "accent") => {
    session.message = { text, tone };
    redraw();
  };
  const actions = {
    async connect() {
      session.backer = await connect(wallets[wallet], run.chain, run.address);
    },
    disconnect() {
      session.backer = null;
    },
    faucet: () => session.backer.useFaucet(),
    async pledge() {
      const result = await session.backer.pledge(document.getElementById("amount").value, report);
      // A second click must not pledge again. After a visit to another view, the field is a new one.
      const input = document.getElementById("amount");
      if (input) input.value = "";
      return result;
    },
    refund: () => session.backer.refund(report),
  };
  session.isBusy = true;
  report(action === "faucet" ? "Waiting for the faucet…" : "Waiting for your wallet…");
  let outcome;
  try {
    outcome = [await actions[action](), "good"];
  } catch (error) {
    outcome = [explainError(error), "bad"];
  }
  session.isBusy = false;
  report(...outcome);
  // A read that fails or never ends must not hide what has happened to the money.
  await session.backer?.readFunds().catch(() => {});
  redraw();
}

export function backingCard(run, commands, session) {
  const { chain, summary } = run;
  if (!takesPledges(run) && !summary.num_backers && !session.backer) return null;
  const isEmpty = ["ended", "expired"].includes(summary.state) && !run.has_refunds;
  const limits = run.limits.map((text) => element("li", {}, text));
  const warnings = [element("ul", { class: "limits" }, limits), run.warnings.map((text) => notice("bad", text))];
  const canUseWallet = chain.is_public || (chain.local_node && IS_LOCAL);
  return card(
    takesPledges(run) ? "Back this run" : "Pledges and refunds",
    { hint: REFUND_HELP[summary.state] },
    takesPledges(run) && warnings,
    isEmpty && emptyState("The pool has nothing to refund now."),
    descriptionList([
      ["Contract", element("code", {}, run.address)],
      [`Token (${chain.symbol})`, element("code", {}, chain.token)],
      ["Chain ID", chain.id],
    ]),
    canUseWallet ? walletPanel(run, session) : note("A browser wallet cannot reach this network's own test chain."),
    !session.backer && commandList(run, commands),
  );
}

function walletPanel(run, session) {
  if (!wallets.length) return note("This browser has no wallet. Install one and reload, or use the command line.");
  const { backer, message } = session;
  const connectButtons = wallets.map(({ name }, index) =>
    actionButton(session, "connect", ["Connect ", element("bdi", {}, name)], { isPrimary: true, wallet: index }),
  );
  return element(
    "div",
    { class: "wallet", "data-key": "wallet" },
    backer ? backerControls(run, session) : element("div", { class: "actions" }, connectButtons),
    element("div", { role: "status", "data-key": "status" }, message && notice(message.tone, message.text)),
    note("The network's operator serves this page. Check the contract and the amount in your wallet before you sign."),
  );
}

/** Return why a wallet cannot pledge to a pool that takes pledges, or null. */
function findPledgeObstacle(run) {
  if (hasHighPrice(run)) return HIGH_PRICES;
  return run.is_confirmed ? null : UNCONFIRMED;
}

function backerControls(run, session) {
  const { backer } = session;
  const { amount, refunded } = backer.pledged;
  const label = element("label", { for: "amount" }, `Amount (the smallest pledge is ${run.min_pledge})`);
  const input = element("input", { id: "amount", inputmode: "decimal", autocomplete: "off", maxlength: 80 });
  const pledgeButton = actionButton(session, "pledge", `Pledge ${run.chain.symbol}`, { isPrimary: true });
  const form = element("form", { class: "actions", "data-key": "pledge" }, label, input, pledgeButton);
  const obstacle = findPledgeObstacle(run);
  const isFunding = run.summary.state === "funding";
  const refundLabel = isFunding ? "Take my pledge back" : "Take my refund";
  const hasClaim = backer.refundable > 0n;
  return [
    descriptionList([
      ["Account", element("code", {}, backer.account)],
      ["In your wallet", backer.format(backer.balance)],
      ["Your pledge", backer.format(amount)],
      refunded > 0n && ["Refunded", backer.format(refunded)],
      hasClaim && !isFunding && ["You can take back", backer.format(backer.refundable)],
    ]),
    takesPledges(run) && (obstacle ? note(obstacle) : form),
    element(
      "div",
      { class: "actions" },
      hasClaim && actionButton(session, "refund", refundLabel, { isPrimary: !isFunding }),
      run.chain.has_faucet && actionButton(session, "faucet", "Get test tokens"),
      actionButton(session, "disconnect", "Disconnect"),
    ),
  ];
}

function actionButton({ isBusy }, action, label, { isPrimary = false, wallet = null } = {}) {
  const attributes = {
    type: action === "pledge" ? "submit" : "button",
    class: isPrimary ? "button primary" : "button",
    "aria-disabled": isBusy && "true", // Unlike `disabled`, it keeps the keyboard's focus.
    "data-key": action,
    "data-action": action,
    "data-wallet": wallet,
  };
  return element("button", attributes, label);
}

function commandList(run, commands) {
  const { number } = run.summary;
  const [smallest] = run.min_pledge.split(" ");
  const pledge = `sentinel job pledge ${number} ${smallest} --network ${commands.line}`;
  const refund = `sentinel job refund ${number} --network ${commands.line}`;
  const help = [
    "First ",
    installLink(),
    `. This pledges the smallest amount, ${run.min_pledge}, which you can raise. It asks before it pays.`,
    (hasHighPrice(run) || !run.prices.length) && ` ${UNCHECKED_PRICES}`,
  ];
  return element(
    "ul",
    { class: "commands choices", "data-key": "commands" },
    takesPledges(run) && commandItem("Pledge from a terminal", pledge, help),
    run.has_refunds && commandItem("Get a refund from a terminal", refund),
  );
}
