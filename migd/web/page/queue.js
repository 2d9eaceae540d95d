// The batch queue: what is reserved on each node, the first jobs, and what their owners can do with them.

import { ask, attempt, owns } from "./actions.js";
import * as daemon from "./daemon.js";
import { byId, bytes, clock, colour, element, list, meter, plural } from "./elements.js";
import { setAttribute, setMeter, setText, show } from "./elements.js";

const VERBS = { hold: ["Hold", "Held"], release: ["Release", "Released"], cancel: ["Cancel…", "Cancelled"] };
const DAY_MS = 86400000;

const number = (count) => count.toLocaleString("en");
const idOf = (line) => line.id ?? `${line.job}_[…]`;
const isHeld = (line) => line.reason === "held" || line.reason === "held_by_root";

/** A time span as `mosq` writes it: `1:05`, `2:01:05` or `3-02:01:05`. */
function span(ms) {
  const time = new Date(ms).toISOString().slice(11, 19);
  return ms >= DAY_MS ? `${Math.floor(ms / DAY_MS)}-${time}` : time.replace(/^0(0:0?)?/, "");
}

function course(line) {
  if (line.state === "running") return line.nodes;
  const day = line.expected_ms - Date.now() > DAY_MS / 2 ? `${new Date(line.expected_ms).toDateString().slice(4, 10)} ` : "";
  const start = line.expected_ms && `should start at ${day}${clock(line.expected_ms)}`;
  return [line.reason?.replaceAll("_", " "), start].filter(Boolean).join(" · ");
}

function time(line) {
  const limit = line.time_secs === null ? "" : span(line.time_secs * 1000);
  return line.state === "pending" ? limit : span(line.elapsed_ms) + (limit && ` / ${limit}`);
}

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

/** The last view that has come, and the line that each row shows. */
let view = { lines: [], is_cut: false };
const shown = new WeakMap();

/** Asks which tasks are to be cancelled. Returns their name, or `null`. */
async function toCancel(line) {
  const job = String(line.job);
  const text = `This is ${line.user}'s job ${job}, ${line.name}. What runs gets SIGTERM, and then SIGKILL.`;
  if (line.id === job) return (await ask(`Cancel job ${job}?`, text, "Cancel job")) && job;
  const these = line.unstarted === null ? `only task ${line.id}` : `only these ${plural(line.unstarted, "waiting task")}`;
  const choices = [...(line.id ? [[line.id, these]] : []), [job, `all tasks of job ${job}`]];
  return ask(`Cancel tasks of job ${job}?`, text, "Cancel tasks", choices);
}

const act = (action, line) =>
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

function updateRow(row, line) {
  shown.set(row, line);
  setAttribute(row, "data-id", idOf(line));
  COLUMNS.forEach(({ text }, at) => setText(row.children[at], text(line)));
  for (const cell of row.querySelectorAll(".id, .name, .course")) setAttribute(cell, "title", cell.textContent);
  setAttribute(row.querySelector(".state"), "data-state", line.state);
  const fits = { hold: line.state !== "running" && !isHeld(line), release: isHeld(line), cancel: true };
  for (const button of row.lastChild.children) {
    show(button, owns(line) && fits[button.dataset.act]);
    setAttribute(button, "aria-label", `${button.textContent} job ${idOf(line)}`);
  }
}

function drawJobs() {
  const words = byId("queue-filter").value.toLowerCase().split(" ").filter(Boolean);
  const matches = (line) => {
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

function makeCard({ name }) {
  const top = element("div", "top", element("h3", "dot", name), element("span", "badge"));
  return colour(element("li", "", top, element("div")), name);
}

function updateCard(card, node) {
  const [top, meters] = card.children;
  setText(top.lastChild, node.is_up ? (node.is_draining ? "drained" : "") : "down");
  setAttribute(top.lastChild, "data-level", node.is_up ? "busy" : "bad");
  const pairs = [["CPUs", node.cpus, String], ["Memory", node.memory, bytes], ...Object.entries(node.counted).map((one) => [...one, String])];
  list(meters, pairs, ([name]) => name, ([name]) => meter("div", name), (row, [, [reserved, all], written]) => {
    setMeter(row, reserved / all, null, `${written(reserved)} / ${written(all)}`);
  });
}

/** Shows a view. If the server does not answer, the last one stays, and is marked as old. */
export function drawQueue({ view: now, why }) {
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
byId("queue-filter").addEventListener("input", drawJobs);
