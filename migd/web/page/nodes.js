// The cards of the nodes with the processes that run on each, and the dragging of a process to a node.

import { actions, choose, drain, move, say, state } from "./actions.js";
import { byId, bytes, colour, element, keyOf, label, list, meter, plural } from "./elements.js";
import { setAttribute, setMeter, setText, show } from "./elements.js";
import { filterBy } from "./processes.js";

/** Above this many nodes the cards are small, and processes are dragged from the list. */
const MANY = 12;
const MAX_CHIPS = 12;
/** How far the pointer must travel before a click becomes a drag, pixels. */
const DRAG_PX = 5;
const SWITCHES = { draining: "drained", blocked: "block", stay: "stay", lstay: "lstay", quiet: "quiet", reserved: "reserved" };

/** The node of each process in the view before, by which an arrival is told from a start. */
let places = new Map();

const level = (share) => (share >= 0.9 ? "bad" : share >= 0.6 ? "busy" : "good");

/** The processes on each node whose parents are elsewhere, with the number and CPU use of their families there. */
function families() {
  const onNode = new Map();
  const tops = new Map();
  for (const process of state.processes.values()) {
    let top = process;
    // The number of processes bounds the walk, whatever parents a node has told.
    for (let left = state.processes.size; left > 0; left--) {
      const parent = state.processes.get(`${top.home}/${top.ppid}`);
      if (parent?.node !== top.node) break;
      top = parent;
    }
    if (!tops.has(top)) {
      tops.set(top, { process: top, count: 0, cpu: 0 });
      if (!onNode.has(top.node)) onNode.set(top.node, []);
      onNode.get(top.node).push(tops.get(top));
    }
    tops.get(top).count += 1;
    tops.get(top).cpu += process.cpu_pct;
  }
  return onNode;
}

function makeCard({ name }) {
  const button = element("button");
  button.addEventListener("click", () => drain(state.cluster.nodes.find((node) => node.name === name)));
  const top = element("div", "top", element("h3", "dot", name), element("span", "badge"), button);
  // The list of processes has the same, in a form that keyboard and screen reader can use.
  const chips = element("div", "chips");
  chips.ariaHidden = "true";
  const card = element("li", "node", top, meter("div", "Load"), meter("div", "Memory"), element("p", "about"), chips);
  card.dataset.node = name;
  return colour(card, name);
}

function updateCard(card, node, here, isSmall, fullLoad) {
  const [top, load, memory, about, chips] = card.children;
  const [, badge, button] = top.children;
  const switches = Object.keys(SWITCHES).filter((name) => node[name]).map((name) => SWITCHES[name]);
  setAttribute(card, "data-state", node.state);
  setText(badge, node.state === "up" ? switches.join(" · ") : node.state);
  setAttribute(badge, "data-level", node.state === "down" ? "bad" : "busy");
  show(button, state.user?.uid === 0 && node.state !== "down");
  setText(button, node.draining ? "Undrain" : "Drain");
  setAttribute(button, "aria-label", `${button.textContent} ${node.name}`);
  // One runnable thread for each CPU of standard speed is a node well used; two are too many.
  setMeter(load, node.load / fullLoad, level(node.load / 2), node.load.toFixed(isSmall ? 1 : 2));
  const used = 1 - node.mem_available_bytes / node.mem_total_bytes || 0;
  setMeter(memory, used, used >= 0.9 ? "bad" : null, `${Math.round(used * 100)} %`);
  const guests = `${plural(node.guests_in, "guest")} · ${node.guests_out} away`;
  const size = `${plural(+node.cpus.toFixed(2), "CPU")} · ${bytes(node.mem_total_bytes)}`;
  setText(about, node.state === "down" ? node.address : isSmall ? guests : `${size} · ${guests}`);
  list(chips, isSmall ? [] : chosenFew(here, node), (one) => (one.process ? keyOf(one.process) : "more"), makeChip, updateChip);
}

/** The busiest families, in an order that does not change under the pointer, and the number of the others. */
function chosenFew(all, node) {
  if (all.length <= MAX_CHIPS) return all;
  const weight = (one) => (one.cpu >= 5) + 2 * (keyOf(one.process) === state.chosen);
  const few = new Set(all.toSorted((a, b) => weight(b) - weight(a)).slice(0, MAX_CHIPS - 1));
  return [...all.filter((one) => few.has(one)), { more: all.length - few.size, node: node.name }];
}

function makeChip({ process, node }) {
  const chip = element("span", "chip");
  if (!process) {
    chip.classList.add("more");
    chip.addEventListener("click", () => filterBy(node));
    return chip;
  }
  chip.dataset.key = keyOf(process);
  chip.classList.toggle("arrived", (places.get(keyOf(process)) ?? process.node) !== process.node);
  chip.addEventListener("animationend", () => chip.classList.remove("arrived"));
  return colour(chip, process.home);
}

function updateChip(chip, { process, count, more }) {
  if (!process) return setText(chip, `${more} more`);
  setText(chip, label(process) + (count > 1 ? ` ×${count}` : "") + (["lost", "cut off"].includes(process.state) ? ` · ${process.state}` : ""));
  setAttribute(chip, "title", `${process.pid} of ${process.home}: ${process.command}`);
  chip.classList.toggle("guest", process.home !== process.node);
  chip.classList.toggle("pinned", process.locked);
  chip.classList.toggle("moving", process.state === "moving");
  chip.classList.toggle("stopped", process.state === "stopped");
  chip.classList.toggle("lost", ["lost", "cut off"].includes(process.state));
  chip.classList.toggle("chosen", keyOf(process) === state.chosen);
}

export function drawNodes() {
  const { nodes } = state.cluster;
  const isSmall = nodes.length > MANY;
  const onNode = isSmall ? new Map() : families();
  const fullLoad = Math.max(2, ...nodes.filter((node) => node.state !== "down").map((node) => Math.ceil(node.load)));
  byId("nodes").classList.toggle("many", isSmall);
  list(byId("nodes"), nodes, (node) => node.name, makeCard, (card, node) => {
    updateCard(card, node, onNode.get(node.name) ?? [], isSmall, fullLoad);
  });
  places = new Map([...state.processes].map(([key, process]) => [key, process.node]));
}

let drag = null;
let isFinger = false;

const processAt = (target) => state.processes.get(target.closest("[data-key]")?.dataset.key);

function hover(card) {
  if (card === drag.over) return;
  drag.over?.classList.remove("over");
  card?.classList.add("over");
  drag.over = card;
}

function endDrag() {
  if (!drag) return;
  hover(null);
  drag = null;
  show(byId("ghost"), false);
  document.body.classList.remove("dragging");
}

addEventListener("pointerdown", (event) => {
  // A finger that comes down may be about to scroll. It chooses by a tap, and moves a process with the button.
  isFinger = event.pointerType === "touch";
  const process = event.button === 0 && !isFinger && processAt(event.target);
  if (!process) return;
  choose(keyOf(process));
  drag = { process, x: event.clientX, y: event.clientY, begun: false, over: null };
});

addEventListener("click", ({ target }) => {
  const process = isFinger && !target.closest(".twisty") && processAt(target);
  if (!process) return;
  choose(keyOf(process));
  byId("actions").scrollIntoView({ block: "nearest" });
});

addEventListener("pointermove", ({ clientX: x, clientY: y }) => {
  if (!drag || (!drag.begun && Math.hypot(x - drag.x, y - drag.y) < DRAG_PX)) return;
  const ghost = colour(byId("ghost"), drag.process.home);
  drag.begun = true;
  setText(ghost, label(drag.process));
  show(ghost, true);
  ghost.style.translate = `${x + 8}px ${y + 8}px`;
  document.body.classList.add("dragging");
  // The nodes of a large cluster may be above the window.
  if (y < 40) scrollBy(0, -24);
  hover(document.elementFromPoint(x, y)?.closest(".node") ?? null);
});

addEventListener("pointerup", () => {
  const to = drag?.over?.dataset.node;
  if (drag?.over?.dataset.state === "down") say(`${to} is down. ${label(drag.process)} stays on ${drag.process.node}.`, true);
  else if (to && to !== drag.process.node) move(drag.process, to);
  endDrag();
});

addEventListener("pointercancel", endDrag);
addEventListener("keydown", ({ key }) => key === "Escape" && endDrag());

addEventListener("dblclick", ({ target }) => {
  const process = !target.closest(".twisty") && processAt(target);
  if (process && process.node !== process.home) actions.home(process);
});
