// The processes of all jobs as a tree that can be sorted and filtered. Only the rows in view are elements.

import { actions, choose, state } from "./actions.js";
import { byId, bytes, colour, element, keyOf, list, setAttribute, setStyle, setText, show } from "./elements.js";

/** The height of a row, as in the style sheet, and the rows that are kept beyond each edge. */
const ROW_PX = 32;
const SPARE = 6;
const MAX_INDENT = 8;
const KEYS = { m: "choose", enter: "choose", h: "home", p: "pin" };

const place = (process) => (process.home === process.node ? process.node : `${process.home} → ${process.node}`);
const condition = (process) => (process.locked && ["running", "sleeping"].includes(process.state) ? "pinned" : process.state);
const COLUMNS = [
  { name: "command", heading: "Command", text: (one) => one.command },
  { name: "job", heading: "Job", text: (one) => one.job },
  { name: "pid", heading: "PID", text: (one) => one.pid, number: (one) => one.pid },
  { name: "user", heading: "User", text: (one) => one.user },
  { name: "place", heading: "Home → node", text: place },
  { name: "state", heading: "State", text: condition },
  { name: "cpu", heading: "CPU", text: (one) => `${Math.round(one.cpu_pct)} %`, number: (one) => one.cpu_pct },
  { name: "memory", heading: "Memory", text: (one) => bytes(one.rss_bytes), number: (one) => one.rss_bytes },
];

const tree = byId("tree");
const collapsed = new Set();
const collator = new Intl.Collator("en", { numeric: true });
/** Without a column the order is the daemon's: by home and PID. */
let order = { column: null, sign: 1 };
let rows = [];

function compare(a, b) {
  const { column, sign } = order;
  return sign * (column.number ? column.number(a) - column.number(b) : collator.compare(column.text(a), column.text(b)));
}

/** The rows: each process below its parent, if the filter lets both pass. */
function arrange() {
  const words = byId("filter").value.toLowerCase().split(" ").filter(Boolean);
  const matches = (one) => {
    const text = [one.command, one.job, one.pid, one.user, one.home, one.node, one.state, one.locked ? "pinned" : ""].join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  };
  const passed = [...state.processes.values()].filter((one) => words.length === 0 || matches(one));
  if (order.column) passed.sort(compare);
  const children = new Map(passed.map((process) => [keyOf(process), []]));
  const tops = [];
  for (const process of passed) (children.get(`${process.home}/${process.ppid}`) ?? tops).push(process);
  const arranged = [];
  const open = tops.reverse().map((process) => [process, 0]);
  while (open.length > 0) {
    const [process, depth] = open.pop();
    const key = keyOf(process);
    const below = children.get(key);
    arranged.push({ process, key, depth, index: arranged.length, isOpen: below.length > 0 ? !collapsed.has(key) : null });
    if (!collapsed.has(key)) below.reverse().forEach((child) => open.push([child, depth + 1]));
  }
  return arranged;
}

function toggle(key) {
  if (!collapsed.delete(key)) collapsed.add(key);
  drawProcesses();
}

function makeRow({ key }) {
  const cells = COLUMNS.map(({ name }) => Object.assign(element("span", name), { role: "gridcell" }));
  const twisty = element("span", "twisty");
  twisty.ariaHidden = "true";
  twisty.addEventListener("click", () => toggle(key));
  cells[0].append(twisty, element("span"));
  cells[4].classList.add("dot");
  const row = Object.assign(element("div", "", ...cells), { role: "row", id: `row-${key}` });
  row.dataset.key = key;
  return row;
}

function updateRow(row, { process, key, depth, index, isOpen }) {
  setStyle(row, "top", `${index * ROW_PX}px`);
  setStyle(row, "--depth", Math.min(depth, MAX_INDENT));
  setAttribute(row, "aria-rowindex", index + 2);
  setAttribute(row, "aria-level", depth + 1);
  setAttribute(row, "aria-expanded", isOpen);
  setAttribute(row, "aria-selected", key === state.chosen);
  COLUMNS.forEach(({ text }, at) => setText(at === 0 ? row.firstChild.lastChild : row.children[at], text(process)));
  colour(row.children[4], process.node);
  setAttribute(row.children[5], "data-state", process.state);
}

let view = { top: 0, height: 0 };

function drawRows() {
  const first = Math.floor(view.top / ROW_PX) - SPARE;
  const last = first + Math.ceil(view.height / ROW_PX) + 2 * SPARE;
  // The chosen row stays, wherever it is: a screen reader's cursor is on it.
  const wanted = rows.filter(({ key, index }) => (index >= first && index <= last) || key === state.chosen);
  list(byId("rows"), wanted, (row) => row.key, makeRow, updateRow);
  setAttribute(tree, "aria-activedescendant", wanted.some(({ key }) => key === state.chosen) ? `row-${state.chosen}` : null);
}

export function drawProcesses() {
  for (const key of collapsed) if (!state.processes.has(key)) collapsed.delete(key);
  rows = arrange();
  setStyle(byId("rows"), "height", `${rows.length * ROW_PX}px`);
  setAttribute(tree, "aria-rowcount", rows.length + 1);
  show(byId("no-process"), rows.length === 0);
  const why = state.processes.size > 0 ? "No process matches the filter." : "No job of mosrun runs. Start one with: mosrun COMMAND";
  setText(byId("no-process"), why);
  drawRows();
}

/** Shows only the processes that have this text. */
export function filterBy(text) {
  byId("filter").value = text;
  tree.scrollTop = 0;
  drawProcesses();
}

function goTo(index) {
  const row = rows[Math.min(Math.max(index, 0), rows.length - 1)];
  if (!row) return;
  // The headings cover the first row of the view.
  const top = row.index * ROW_PX;
  tree.scrollTop = Math.min(Math.max(tree.scrollTop, top + 2 * ROW_PX - tree.clientHeight), top);
  view.top = tree.scrollTop;
  choose(row.key);
}

function pressed(event) {
  if (event.target !== tree || event.ctrlKey || event.metaKey || event.altKey) return;
  const row = rows.find(({ key }) => key === state.chosen);
  const at = row?.index ?? -1;
  const page = Math.floor(view.height / ROW_PX) - 1;
  const to = { ArrowDown: at + 1, ArrowUp: at - 1, PageDown: at + page, PageUp: at - page, Home: 0, End: Infinity }[event.key];
  const action = KEYS[event.key.toLowerCase()];
  if (to !== undefined) goTo(to);
  else if (!row) return;
  else if (action) actions[action](row.process);
  else if (event.key === "ArrowRight") row.isOpen === false ? toggle(row.key) : row.isOpen && goTo(at + 1);
  else if (event.key === "ArrowLeft") row.isOpen ? toggle(row.key) : row.depth > 0 && goTo(parentOf(row));
  else return;
  event.preventDefault();
}

const parentOf = ({ index, depth }) => rows.findLastIndex((row) => row.index < index && row.depth < depth);

function makeHeading(column) {
  const button = element("button", "", column.heading);
  const heading = Object.assign(element("span", column.name, button), { role: "columnheader" });
  button.addEventListener("click", () => {
    // Of figures, the largest are of interest first.
    const first = ["cpu", "memory"].includes(column.name) ? -1 : 1;
    order = { column, sign: order.column === column ? -order.sign : first };
    for (const other of byId("headings").children) setAttribute(other, "aria-sort", null);
    setAttribute(heading, "aria-sort", order.sign > 0 ? "ascending" : "descending");
    drawProcesses();
  });
  return heading;
}

function measure() {
  view = { top: tree.scrollTop, height: tree.clientHeight };
  drawRows();
}

byId("headings").append(...COLUMNS.map(makeHeading));
tree.addEventListener("keydown", pressed);
tree.addEventListener("scroll", measure);
new ResizeObserver(measure).observe(tree);
byId("filter").addEventListener("input", ({ target }) => filterBy(target.value));
byId("filter").addEventListener("keydown", (event) => {
  if (event.key !== "ArrowDown" && event.key !== "Enter") return;
  event.preventDefault();
  tree.focus();
  goTo(0);
});
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.closest("input, dialog")) return;
  event.preventDefault();
  byId("filter").focus();
  byId("filter").select();
});
