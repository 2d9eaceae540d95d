// @ts-check
// The batch queue: what is reserved on each node, the first jobs, and what their owners can do with them.

import { ask, attempt, owns } from "./actions.js";
import * as daemon from "./daemon.js";
import { byId, bytes, clock, colour, element, list, meter, plural } from "./elements.js";
import { setAttribute, setMeter, setText, show } from "./elements.js";

/**
 * A line is a task, or the waiting tasks of an array: then `unstarted` counts them.
 * @typedef {{ id: string | null, job: number, unstarted: number | null, name: string, user: string, uid: number, queue: string,
 *   state: string, reason: string | null, note: string | null, cpus: number, nodes: string, time_secs: number | null,
 *   elapsed_ms: number, expected_ms: number | null }} Line
 * @typedef {[reserved: number, all: number]} Share
 * @typedef {{ name: string, is_up: boolean, is_draining: boolean, cpus: Share, memory: Share, counted: Record<string, Share> }} Room
 * @typedef {{ name: string, running: number, pending: number }} Sum
 * @typedef {{ lines: Line[], is_cut: boolean, queues: Sum[], nodes: Room[], server: string }} View
 */

/** @type {Record<string, [label: string, done: string]>} */
const VERBS = { hold: ["Hold", "Held"], release: ["Release", "Released"], cancel: ["Cancel…", "Cancelled"] };
const DAY_MS = 86400000;
const filter = /** @type {HTMLInputElement} */ (byId("queue-filter"));

const number = (/** @type {number} */ count) => count.toLocaleString("en");
const idOf = (/** @type {Line} */ line) => line.id ?? `${line.job}_[…]`;
const isHeld = (/** @type {Line} */ line) => line.reason === "held" || line.reason === "held_by_root";

/** A time span as `mosq` writes it: `1:05`, `2:01:05` or `3-02:01:05`. */
function span(/** @type {number} */ ms) {
  const time = new Date(ms).toISOString().slice(11, 19);
  return ms >= DAY_MS ? `${Math.floor(ms / DAY_MS)}-${time}` : time.replace(/^0(0:0?)?/, "");
}

function course(/** @type {Line} */ line) {
  if (line.state === "running") return line.nodes;
  const at = line.expected_ms ?? 0;
  const day = at - Date.now() > DAY_MS / 2 ? `${new Date(at).toDateString().slice(4, 10)} ` : "";
  const start = at && `should start at ${day}${clock(at)}`;
  return [line.reason?.replaceAll("_", " "), start].filter(Boolean).join(" · ");
}

function time(/** @type {Line} */ line) {
  const limit = line.time_secs === null ? "" : span(line.time_secs * 1000);
  return line.state === "pending" ? limit : span(line.elapsed_ms) + (limit && ` / ${limit}`);
}

/** @type {{ name: string, heading: string, text: (line: Line) => string | number }[]} */
const COLUMNS = [
  { name: "id", heading: "Job", text: idOf },
  { name: "name", heading: "Name", text: (line) => line.name },
  { name: "user", heading: "User", text: (line) => line.user },
  { name: "queue", heading: "Queue", text: (line) => line.queue },
  { name: "state", heading: "State", text: (line) => line.state },
  { name: "cpu", heading: "CPUs", text: (line) => line.cpus },
  { name: "time", heading: "Time / limit", text: time },
  { name: "course", heading: "Nodes, or why it waits", text: (line) => [course(line), line.note].filter(Boolean).join(" · ") },
];

/** @type {Pick<View, "lines" | "is_cut">} The last view that has come. */
let view = { lines: [], is_cut: false };
/** The line that each row shows. */
const shown = new WeakMap();

/** Asks which tasks are to be cancelled. Returns their name, or `null`. */
async function toCancel(/** @type {Line} */ line) {
  const job = String(line.job);
  const text = `This is ${line.user}'s job ${job}, ${line.name}. What runs gets SIGTERM, and then SIGKILL.`;
  if (line.id === job) return (await ask(`Cancel job ${job}?`, text, "Cancel job")) && job;
  const these = line.unstarted === null ? `only task ${line.id}` : `only these ${plural(line.unstarted, "waiting task")}`;
  const choices = [...(line.id ? [[line.id, these]] : []), [job, `all tasks of job ${job}`]];
  return ask(`Cancel tasks of job ${job}?`, text, "Cancel tasks", choices);
}

const act = (/** @type {string} */ action, /** @type {Line} */ line) =>
  attempt(null, async () => {
    // A hold is of a whole array.
    const target = action === "cancel" ? await toCancel(line) : String(line.job);
    if (!target) return null;
    const { tasks } = await daemon.changeJob(action, target);
    return `${VERBS[action][1]} ${tasks === 1 && line.id === String(line.job) ? "" : `${plural(tasks, "task")} of `}job ${line.job}.`;
  });

function makeRow() {
  const buttons = Object.entries(VERBS).map(([action, [label]]) => {
    const button = element("button", action === "cancel" ? "danger" : "", label);
    button.dataset.act = action;
    button.addEventListener("click", () => act(action, shown.get(row)));
    return button;
  });
  const cells = [...COLUMNS.map(({ name }) => element("span", name)), element("span", "verbs", ...buttons)];
  for (const cell of cells) cell.role = "cell";
  const row = Object.assign(element("div", "", ...cells), { role: "row" });
  return row;
}

function updateRow(/** @type {HTMLElement} */ row, /** @type {Line} */ line) {
  shown.set(row, line);
  setAttribute(row, "data-id", idOf(line));
  COLUMNS.forEach(({ text }, at) => setText(row.children[at], text(line)));
  for (const cell of row.querySelectorAll(".id, .name, .course")) setAttribute(cell, "title", cell.textContent);
  setAttribute(row.querySelector(".state"), "data-state", line.state);
  /** @type {Record<string, boolean>} */
  const fits = { hold: line.state !== "running" && !isHeld(line), release: isHeld(line), cancel: true };
  for (const button of row.querySelectorAll("button")) {
    show(button, owns(line) && fits[String(button.dataset.act)]);
    setAttribute(button, "aria-label", `${button.textContent} job ${idOf(line)}`);
  }
}

function drawJobs() {
  const words = filter.value.toLowerCase().split(" ").filter(Boolean);
  const matches = (/** @type {Line} */ line) => {
    const text = COLUMNS.map((column) => column.text(line)).join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  };
  const lines = view.lines.filter(matches);
  // The row of an array's waiting tasks stays the same element while they start. A job has two such rows at most.
  const keys = new Map(lines.map((line, at) => [line, line.unstarted === null ? line.id : `${line.job}/${lines[at + 1]?.job === line.job}`]));
  list(byId("jobs"), lines, (line) => keys.get(line), makeRow, updateRow);
  const none = view.lines.length > 0 ? "No job matches the filter." : "No job runs or waits. Submit one with: mosq submit COMMAND";
  const remark = view.is_cut ? "These are only the first jobs. `mosq list` shows all." : lines.length === 0 ? none : "";
  setText(byId("queue-remark"), remark);
  show(byId("queue-remark"), remark);
}

function makeCard(/** @type {Room} */ { name }) {
  const top = element("div", "top", element("h3", "dot", name), element("span", "badge"));
  return colour(element("li", "", top, element("div")), name);
}

function updateCard(/** @type {HTMLElement} */ card, /** @type {Room} */ node) {
  const [top, meters] = card.children;
  setText(top.lastChild, node.is_up ? (node.is_draining ? "drained" : "") : "down");
  setAttribute(top.lastChild, "data-level", node.is_up ? "busy" : "bad");
  /** @type {[string, Share, (amount: number) => string][]} */
  const pairs = [["CPUs", node.cpus, String], ["Memory", node.memory, bytes]];
  for (const [name, share] of Object.entries(node.counted)) pairs.push([name, share, String]);
  list(meters, pairs, ([name]) => name, ([name]) => meter("div", name), (row, [, [reserved, all], written]) => {
    setMeter(row, reserved / all, null, `${written(reserved)} / ${written(all)}`);
  });
}

/** Shows a view. If the server does not answer, the last one stays, and is marked as old. */
export function drawQueue(/** @type {{ view?: View, why?: string }} */ { view: now, why }) {
  show(byId("queue"), true);
  byId("queue").classList.toggle("stale", !now);
  show(byId("queue-silent"), !now);
  if (!now) return setText(byId("queue-silent"), `The queue does not answer: ${why}. Jobs that run go on.`);
  view = now;
  const sums = now.queues.map(({ name, running, pending }) => `${name}: ${number(running)} running, ${number(pending)} waiting`);
  setText(byId("queue-sums"), [...sums, `served by ${now.server}`].join(" · "));
  list(byId("reserved"), now.nodes, (node) => node.name, makeCard, updateCard);
  drawJobs();
}

const headings = [...COLUMNS, { name: "verbs", heading: "Actions" }];
byId("job-headings").append(...headings.map(({ name, heading }) => Object.assign(element("span", name, heading), { role: "columnheader" })));
filter.addEventListener("input", drawJobs);
