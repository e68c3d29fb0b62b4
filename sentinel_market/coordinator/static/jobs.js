// The list of all jobs, page by page.

import { element } from "./dom.js";
import { plural } from "./format.js";
import { badge, card, jobLink, jobTitle, note, pageHead, stepsCell, strong, table, twoLines } from "./components.js";

/** Return the links to the neighbours of a page, whose addresses begin with `path`. */
export function pager(path, page, numPages) {
  const link = (target, text) =>
    target >= 1 && target <= numPages
      ? element("a", { class: "button", href: `${path}/${target}`, "data-key": text }, text)
      : element("button", { type: "button", class: "button", disabled: "disabled" }, text);
  return element("nav", { class: "pager", "aria-label": "Pages" }, link(page - 1, "Newer"), link(page + 1, "Older"));
}

export function renderJobs([{ jobs, page, num_pages: numPages, num_jobs: numJobs }]) {
  return {
    title: "Jobs",
    content: [
      pageHead({ title: "Jobs", subtitle: note(`${plural(numJobs, "job")}, the newest first`) }),
      card(`Page ${page} of ${numPages}`, { action: pager("#/jobs", page, numPages) }, jobsTable(jobs)),
    ],
  };
}

export const jobCell = (job) => twoLines(strong(jobLink(job.number, jobTitle(job))), job.model);

export const jobsTable = (jobs) =>
  table(jobs, {
    key: (job) => job.number,
    whenEmpty: "No job has been submitted yet.",
    columns: [
      { title: "Job", cell: jobCell },
      { title: "State", cell: (job) => badge(job.state) },
      { title: "Steps", cell: stepsCell },
      { title: "Spent", isNumber: true, cell: (job) => job.spent },
      { title: "Budget", isNumber: true, cell: (job) => job.budget },
    ],
  });
