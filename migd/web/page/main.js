// The page's start: the theme, the login, and what each event of the daemon's stream changes.

import { drawChosen, say, state } from "./actions.js";
import { drawActivity, drawFinished, drawTotals } from "./activity.js";
import { drawCharts, remember, sample } from "./charts.js";
import * as daemon from "./daemon.js";
import { byId, element, hue, keyOf, list, setAttribute, setText, show } from "./elements.js";
import { drawNetwork } from "./network.js";
import { drawNodes } from "./nodes.js";
import { drawProcesses } from "./processes.js";
import { drawQueue } from "./queue.js";

const HOW_TO_LOG_IN = "run `mosctl web` on the node, and open its link.";
const prefersDark = matchMedia("(prefers-color-scheme: dark)");

function applyTheme() {
  const theme = localStorage.getItem("theme") ?? (prefersDark.matches ? "dark" : "light");
  document.documentElement.dataset.theme = theme;
  setText(byId("theme"), theme === "dark" ? "Light" : "Dark");
  drawCharts();
}

function showNotices(notices) {
  list(byId("notices"), notices, String, (text) => element("li", "", text));
}

function showLink(text, level) {
  setText(byId("link"), text);
  setAttribute(byId("link"), "data-level", level);
  document.body.classList.toggle("stale", text === "no connection");
  document.body.classList.toggle("locked", text === "locked");
}

state.redraw = () => {
  drawNodes();
  drawProcesses();
  drawChosen();
};

/** The processes of a view, and the truth about those whose home or host does not answer, from the view before. */
function withSilentNodes({ nodes, processes, unanswered }, before) {
  const isDown = (name) => nodes.some((node) => node.name === name && node.state === "down");
  const isSilent = (name) => isDown(name) || unanswered.some(({ node }) => node === name);
  const now = new Map();
  for (const [key, process] of before) {
    if (!isSilent(process.home)) continue;
    const [condition, cantmove] = isDown(process.home)
      ? ["lost", `its home ${process.home} is down. If only the link is, it appears again`]
      : ["cut off", `its home ${process.home} does not answer`];
    now.set(key, { ...process, state: condition, cantmove, cpu_pct: 0 });
  }
  for (const process of processes) {
    const silent = process.state !== "lost" && [process.home, process.node].find(isSilent);
    // A host knows less of its guest than home has told.
    const known = now.get(keyOf(process)) ?? process;
    const cantmove = `${silent} does not answer`;
    now.set(keyOf(process), silent ? { ...known, node: process.node, state: "cut off", cantmove, cpu_pct: 0 } : process);
  }
  return now;
}

const handlers = {
  hello({ user }) {
    state.user = user;
    setText(byId("user"), user?.name ?? "");
    show(byId("logout"), user);
  },
  history: remember,
  cluster(cluster) {
    state.cluster = cluster;
    state.processes = withSilentNodes(cluster, state.processes);
    // Hues are given out in the order of the first use, which is to be that of the nodes.
    cluster.nodes.forEach((node) => hue(node.name));
    setText(byId("here"), `on ${cluster.node}`);
    setText(document.querySelector("title"), `migd on ${cluster.node}`);
    showLink("live", "good");
    showNotices([
      ...(state.user ? [] : [`You are looking only. To see your command lines and to move processes, ${HOW_TO_LOG_IN}`]),
      ...cluster.remarks.map((remark) => `${cluster.node}: ${remark}`),
      ...cluster.unanswered.map(({ node, why }) => `The jobs of ${node} are missing: ${why}.`),
    ]);
    drawTotals(cluster);
    state.redraw();
    drawActivity(cluster);
    drawFinished(cluster, state.user);
    sample(cluster);
  },
  queue: drawQueue,
  network: drawNetwork,
  lost() {
    showLink("no connection", "bad");
    showNotices(["The daemon does not answer. The page shows what it heard last, and keeps trying."]);
  },
  locked() {
    handlers.hello({ user: null });
    showLink("locked", "busy");
    showNotices([`To log in, ${HOW_TO_LOG_IN}`]);
  },
};

async function start() {
  await daemon.logIn().catch((error) => say(error.message, true));
  daemon.follow(handlers);
}

byId("theme").addEventListener("click", () => {
  localStorage.setItem("theme", document.documentElement.dataset.theme === "dark" ? "light" : "dark");
  applyTheme();
});
byId("logout").addEventListener("click", async () => {
  await daemon.logOut().catch((error) => say(error.message, true));
  location.reload();
});
prefersDark.addEventListener("change", applyTheme);
addEventListener("hashchange", () => location.hash.startsWith("#login=") && start());
document.addEventListener("visibilitychange", () => daemon.follow(handlers));
applyTheme();
start();
