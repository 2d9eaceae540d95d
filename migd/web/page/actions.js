// What a user can do to processes and nodes, and the panel of the chosen process.

import * as daemon from "./daemon.js";
import { byId, bytes, element, keyOf, label, list, meter, millis, plural, setMeter, setText, show } from "./elements.js";

const SIGNALS = { KILL: 9, TERM: 15, CONT: 18, STOP: 19 };
const TOAST_MS = 6000;
/** How often the balancer's reason is asked for while a process is chosen. */
const WHY_MS = 3000;
/** How long a job may take to end before the user is offered to kill it. */
const END_MS = 4000;
const MAX_CANDIDATES = 4;

/** What the page shows: the last view of the cluster, the user, and the key of the chosen process. */
export const state = { cluster: null, processes: new Map(), user: null, chosen: null, redraw: () => {} };

let toastTimer;

/** Shows a sentence for a moment. A screen reader reads it out. */
export function say(text, isBad = false) {
  const toast = byId("toast");
  toast.textContent = text;
  toast.classList.toggle("bad", isBad);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => toast.replaceChildren(), isBad ? 2 * TOAST_MS : TOAST_MS);
}

export function choose(key) {
  state.chosen = key;
  state.redraw();
}

export const owns = (process) => state.user !== null && (state.user.uid === 0 || state.user.uid === process.uid);

/** Carries out `work`, which returns the sentence about its outcome. */
export async function attempt(process, work) {
  if (!state.user) return say("Log in first: run `mosctl web` on the node, and open its link.", true);
  if (process && !owns(process)) return say(`Process ${process.pid} is ${process.user}'s, not yours.`, true);
  if (process?.state === "lost") return say(`Process ${process.pid} is lost: ${process.cantmove}`, true);
  try {
    const outcome = await work();
    if (outcome) say(outcome);
  } catch (error) {
    say(error.message, true);
  }
}

/** Asks in a dialog. Returns the chosen value, or `true` if there are no choices; `null`: the user has cancelled. */
export function ask(title, text, verb, choices = []) {
  const dialog = byId("question");
  setText(byId("question-title"), title);
  setText(byId("question-text"), text);
  setText(byId("yes"), verb);
  setText(byId("no"), verb.startsWith("Cancel") ? "Keep" : "Cancel");
  byId("target").replaceChildren(...choices.map(([value, name]) => Object.assign(element("option", "", name), { value })));
  show(byId("target"), choices.length > 0);
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((answer) => {
    dialog.onclose = () => answer(dialog.returnValue === "yes" ? byId("target").value || true : null);
  });
}

/** The number names one job of a home. Several users may have given one name. */
const wholeJob = (process) => `job:${process.job_id}`;
const isOfJob = (one, process) => one.home === process.home && one.job_id === process.job_id;

async function migrate(process, to) {
  const text = `It is pinned to ${process.node}. After the move it is pinned where it arrives.`;
  if (process.locked && !(await ask(`Move ${label(process)} all the same?`, text, "Move"))) return null;
  say(`Moving ${label(process)} to ${to === "best" ? "the best node" : to}…`);
  const [report] = (await daemon.about(process, { request: "migrate", to })).reports;
  if (!report || report.from === report.to) return `${label(process)} stays on ${process.node}.`;
  return `Moved ${label(process)} to ${report.to}: ${bytes(report.bytes)}, frozen for ${millis(report.freeze_ms)}.`;
}

async function signal(process, name, done) {
  const { pids } = await daemon.about(process, { request: "signal", what: wholeJob(process), signal: SIGNALS[name] });
  return `Job ${process.job}: ${plural(pids.length, "process", "es")} ${done}.`;
}

export const move = (process, to) => attempt(process, () => migrate(process, to));

/** The actions on a process, by the names that buttons and keys use. */
export const actions = {
  home: (process) => move(process, process.home),
  choose: (process) =>
    attempt(process, async () => {
      const others = state.cluster.nodes.filter((node) => node.state !== "down" && node.name !== process.node);
      const choices = others.map((node) => [node.name, `${node.name} · load ${node.load.toFixed(2)}`]);
      const text = `Process ${process.pid} runs on ${process.node}. Its descendants move with it.`;
      const to = await ask(`Move ${label(process)}`, text, "Move", [["best", "the best node"], ...choices]);
      return to && migrate(process, to);
    }),
  pin: (process) =>
    attempt(process, async () => {
      const isFirst = !state.processes.has(`${process.home}/${process.ppid}`);
      const what = isFirst ? wholeJob(process) : String(process.pid);
      await daemon.about(process, { request: process.locked ? "unpin" : "pin", what });
      return process.locked ? `Unpinned ${label(process)}.` : `Pinned ${label(process)} to ${process.node}.`;
    }),
  pause: (process) =>
    attempt(process, () =>
      process.state === "stopped" ? signal(process, "CONT", "continued") : signal(process, "STOP", "stopped"),
    ),
  end: (process) =>
    attempt(process, async () => {
      const text = `All processes of ${process.user}'s job ${process.job_id} on ${process.home} get SIGTERM, wherever they run.`;
      if (!(await ask(`End job ${process.job}?`, text, "End job"))) return null;
      say(await signal(process, "TERM", "got SIGTERM"));
      await new Promise((go) => setTimeout(go, END_MS));
      const runsOn = [...state.processes.values()].some((one) => isOfJob(one, process) && one.state !== "lost");
      if (!runsOn || byId("question").open) return null;
      const offer = "It has not ended after SIGTERM. SIGKILL gives it no time to save its work.";
      return (await ask(`Kill job ${process.job}?`, offer, "Kill job")) && signal(process, "KILL", "got SIGKILL");
    }),
};

export const drain = (node) =>
  attempt(null, async () => {
    if (node.draining) {
      await daemon.request({ request: "undrain", node: node.name });
      return `Guests may come to ${node.name} again.`;
    }
    if (!(await ask(`Drain ${node.name}?`, "Its guests move to other nodes, and no new ones come.", "Drain"))) return null;
    say(`Draining ${node.name}…`);
    await daemon.request({ request: "drain", node: node.name });
    return `No guest is left on ${node.name}.`;
  });

let asked = { key: null, at: 0 };

function showWhy(sentence, candidates = []) {
  setText(byId("why"), sentence);
  const most = Math.max(1, ...candidates.map((one) => one.rate));
  list(byId("candidates"), candidates.slice(0, MAX_CANDIDATES), (one) => one.node, (one) => meter("li", one.node), (row, one) => {
    setMeter(row, one.rate / most, null, `${Math.round(one.rate * 100)} % CPU · costs ${millis(one.cost_ms)}`);
  });
}

async function askWhy(process) {
  const key = keyOf(process);
  if (process.state === "lost") return showWhy("");
  if (!owns(process)) return showWhy("Its owner can see the balancer's reasons.");
  if (asked.key === key && Date.now() - asked.at < WHY_MS) return;
  if (asked.key !== key) showWhy("…");
  asked = { key, at: Date.now() };
  // An arrow key that is held down passes many processes.
  await new Promise((go) => setTimeout(go, 100));
  if (state.chosen !== key) return;
  const why = await daemon.about(process, { request: "why" }).catch((error) => error);
  if (state.chosen !== key) return;
  if (why instanceof Error) showWhy(why.message);
  else showWhy(`${why.decision === "move" ? `Move to ${why.target}` : "Stay"}: ${why.reason}`, why.candidates);
}

export function drawChosen() {
  const process = state.processes.get(state.chosen);
  show(byId("details"), process);
  show(byId("none-chosen"), !process);
  setText(byId("chosen-title"), process ? `${label(process)} · process ${process.pid} of ${process.user}` : "Process");
  if (!process) return;
  setText(byId("command"), process.command);
  const way = `${process.visited.length > 6 ? "… → " : ""}${process.visited.slice(-6).join(" → ")}`;
  const frozen = process.last_freeze_ms === null ? "" : ` · last frozen for ${millis(process.last_freeze_ms)}`;
  const unmoved = process.node === process.home ? "has not moved" : `a guest from ${process.home}`;
  const route = process.visited.length > 1 ? way + frozen : `On ${process.node}, ${unmoved}`;
  setText(byId("route"), route + (process.locked ? " · pinned" : ""));
  show(byId("cantmove"), process.cantmove);
  setText(byId("cantmove"), `${process.state === "lost" ? "Lost" : "Cannot move"}: ${process.cantmove}`);
  const [, , pin, pause] = byId("actions").children;
  setText(pin, process.locked ? "Unpin" : "Pin");
  setText(pause, process.state === "stopped" ? "Resume job" : "Stop job");
  for (const button of byId("actions").children) button.toggleAttribute("disabled", !owns(process) || process.state === "lost");
  askWhy(process);
}

byId("actions").addEventListener("click", ({ target }) => actions[target.dataset.act]?.(state.processes.get(state.chosen)));
byId("yes").addEventListener("click", () => byId("question").close("yes"));
byId("no").addEventListener("click", () => byId("question").close());
byId("target").addEventListener("keydown", (event) => {
  if (event.key !== "Enter") return;
  event.preventDefault();
  byId("question").close("yes");
});
