// A case, or a finding that has none: the audit with the plot of the EMA check, the ruling, and the money.

import { element } from "./dom.js";
import {
  accountLink,
  badge,
  card,
  copyable,
  descriptionList,
  jobLink,
  linkAccounts,
  pageHead,
  paragraph,
  transactionLink,
} from "./components.js";
import { emaChart, tensorName } from "./ema.js";

export function renderCase([view]) {
  const title = view.case_id ? `Case ${view.case_id.slice(0, 8)}` : `Finding in job ${view.job}`;
  return {
    title,
    content: [
      pageHead({
        trail: [jobLink(view.job)],
        title,
        badges: badge(view.status),
        subtitle: element("p", { class: "lead" }, view.headline),
      }),
      element(
        "div",
        { class: "columns" },
        element("div", { class: "stack numbered" }, auditCard(view), rulingCard(view), moneyCard(view)),
        element("div", { class: "stack" }, partiesCard(view), view.case_id && caseIdCard(view)),
      ),
    ],
  };
}

/** Return a paragraph for each sentence, or for `whenEmpty` if there is none. */
const paragraphs = (sentences, whenEmpty) =>
  sentences.length ? sentences.map((sentence) => paragraph(linkAccounts(sentence))) : paragraph(whenEmpty);

function auditCard({ audit, ema }) {
  const plot = ema?.points.length > 1 && [
    element("h3", {}, `${tensorName(ema)}, as the verifier reports it`),
    emaChart(ema),
  ];
  return card("Audit", {}, paragraphs(audit, "The coordinator has no finding for this case."), plot);
}

const rulingCard = (view) =>
  card(
    "Ruling",
    {
      hint: "A judge, which is another admitted verifier, replays a reported step, and must get the reporter's result bit for bit.",
    },
    paragraphs(
      view.ruling,
      "The verifier has not reported the worker. A false step is reported only if its worker has passed an audit before, and on a GPU only if the operator has turned slashing on for its compute class.",
    ),
  );

const moneyCard = (view) =>
  card(
    "Slash",
    { hint: "A slash takes half of the stake in the job. The signers share a fifth of that, and the rest is burnt." },
    paragraphs(view.rewards, "No stake is slashed without a countersigned report."),
  );

function partiesCard(view) {
  return card(
    "Parties",
    {},
    descriptionList([
      ["Job", jobLink(view.job)],
      ["Worker", accountLink(view.worker)],
      ["Stage", String(view.stage)],
      view.step !== null && ["Step", String(view.step)],
      [view.case_id ? "Reporter" : "Verifier", accountLink(view.reporter)],
      view.transaction && ["Slash", transactionLink(view.transaction)],
    ]),
  );
}

const caseIdCard = (view) =>
  card(
    "Case id",
    { hint: "The evidence holds training data, so only the job's parties and admitted verifiers can download it." },
    copyable(view.case_id, "the id of the case"),
  );
