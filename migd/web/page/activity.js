// The totals of the cluster, the moves, the log and the finished jobs.

import * as daemon from "./daemon.js";
import { bar, byId, bytes, clock, colour, element, list, millis, plural } from "./elements.js";
import { setAttribute, setBar, setText } from "./elements.js";

/** The bar of a freeze is full at this time, ms. It is logarithmic, from 1 ms. */
const LONG_FREEZE_MS = 1000;
const BAD_EVENTS = ["node_down", "process_lost", "process_restarted", "move_failed"];

/** The finished jobs that are asked of each home, and that are shown. */
const FINISHED = { since_secs: 86400, last: 200 };

const sum = (items, of) => items.reduce((total, item) => total + of(item), 0);

export function drawTotals({ nodes, processes: all, migrations }) {
  const processes = all.filter((one) => one.state !== "lost");
  const up = nodes.filter((node) => node.state !== "down");
  const cpus = sum(up, (node) => node.cpus);
  const memory = sum(up, (node) => node.mem_total_bytes);
  const freezes = migrations.filter((one) => one.phase === "done").map((one) => one.freeze_ms).sort((a, b) => a - b);
  const totals = [
    [up.length, `of ${nodes.length}`],
    [`${Math.round(sum(up, (node) => node.cpu_pct * node.cpus) / cpus || 0)} %`, `of ${plural(+cpus.toFixed(1), "CPU")}`],
    [bytes(memory - sum(up, (node) => node.mem_available_bytes)), `of ${bytes(memory)}`],
    [processes.length, `${processes.filter((one) => one.home !== one.node).length} away`],
    freezes.length > 0 ? [millis(freezes[freezes.length >> 1]), `of ${plural(freezes.length, "move")}`] : ["–", ""],
  ];
  byId("totals").querySelectorAll("dd").forEach(({ children }, at) => {
    totals[at].forEach((text, part) => setText(children[part], text));
  });
}

function makeMove({ job, pid, from, to, cause }) {
  const who = element("span", "", element("b", "", job), " ", element("span", "faint", String(pid)));
  const way = element("span", "", from === to ? from : `${from} → ${to}`);
  return element("li", "", element("time"), who, way, element("span", "badge", cause), bar(), element("span", "outcome"));
}

function updateMove(row, move) {
  const [time, , , , freeze, outcome] = row.children;
  const isFlying = move.ended_unix_ms === 0;
  row.classList.toggle("flying", isFlying);
  row.classList.toggle("failed", move.error !== null);
  setText(time, isFlying ? "now" : clock(move.ended_unix_ms));
  setBar(freeze, Math.log(move.freeze_ms) / Math.log(LONG_FREEZE_MS), move.freeze_ms < 100 ? "good" : "busy");
  const how = isFlying ? move.phase : `frozen ${millis(move.freeze_ms)}`;
  setText(outcome, move.error === null ? `${bytes(move.bytes)} · ${how}` : `${move.phase}: ${move.error}`);
  setAttribute(outcome, "title", move.error ?? `${millis(move.total_ms)} in all, ${bytes(move.wire_bytes)} on the wire`);
}

function makeEvent({ event, unix_ms, node, text }) {
  const sentence = element("span", "", text);
  if (BAD_EVENTS.includes(event)) sentence.dataset.level = "bad";
  return element("li", "", element("time", "", clock(unix_ms)), colour(element("span", "dot", node), node), sentence);
}

export function drawActivity({ migrations, events }) {
  // Each home numbers its own moves, so the number alone is no key.
  list(byId("moves"), migrations, (move) => [move.id, move.pid, move.from, move.to].join(), makeMove, updateMove);
  const counts = new Map();
  const numbered = events.map((event) => {
    const line = [event.unix_ms, event.node, event.text].join();
    counts.set(line, (counts.get(line) ?? 0) + 1);
    return { ...event, key: `${line},${counts.get(line)}` };
  });
  list(byId("log"), numbered, (event) => event.key, makeEvent);
}

function makeFinished({ ended_unix_ms, home, job, user, state, status, command }) {
  const how = element("span", "", status === null || state === "lost" ? state : `${state} (${status})`);
  if (state !== "done") how.dataset.level = "bad";
  const what = element("span", "", element("b", "", job), " ", how, " ", element("span", "faint", `${user} · ${command}`));
  return element("li", "", element("time", "", clock(ended_unix_ms)), colour(element("span", "dot", home), home), what);
}

/** For each home: its finished jobs, and the signs of change at which they were asked for. */
const homes = new Map();

/** Asks a home again when a job has ended there, or when it has come back. */
export function drawFinished({ nodes, processes, events }, user) {
  setAttribute(byId("finished"), "data-empty", user ? "No job has ended in the last day." : "Log in to see them.");
  for (const { name, state } of user ? nodes : []) {
    if (!homes.has(name)) homes.set(name, { jobs: [], ended: 0, signs: null, isAsked: false });
    const home = homes.get(name);
    const end = events.find((event) => event.node === name && event.event === "job_ended");
    home.ended = end?.unix_ms ?? home.ended;
    const jobs = new Set(processes.filter((one) => one.home === name).map((one) => one.job_id));
    const signs = [state, home.ended, jobs.size, user.uid].join();
    if (signs === home.signs || home.isAsked) continue;
    home.signs = signs;
    if (state === "down") continue;
    home.isAsked = true;
    daemon.request({ request: "at", node: name, ask: { request: "jobs", all: true, ...FINISHED } }).then(
      (answer) => {
        Object.assign(home, { jobs: (answer.jobs ?? []).filter((job) => job.ended_unix_ms > 0), isAsked: false });
        const all = [...homes.values()].flatMap((one) => one.jobs).sort((a, b) => b.ended_unix_ms - a.ended_unix_ms);
        list(byId("finished"), all.slice(0, FINISHED.last), (job) => `${job.home}/${job.id}`, makeFinished);
      },
      () => Object.assign(home, { signs: null, isAsked: false }),
    );
  }
}
