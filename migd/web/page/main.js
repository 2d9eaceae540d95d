// The page's start: the theme, the login, and what each event of the daemon's stream changes.

import { drawChosen, say, state } from "./actions.js";
import { drawActivity, drawTotals } from "./activity.js";
import { drawCharts, remember, sample } from "./charts.js";
import * as daemon from "./daemon.js";
import { byId, element, hue, keyOf, list, setAttribute, setText, show } from "./elements.js";
import { drawNodes } from "./nodes.js";
import { drawProcesses } from "./processes.js";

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

const handlers = {
  hello({ user }) {
    state.user = user;
    setText(byId("user"), user?.name ?? "");
    show(byId("logout"), user);
  },
  history: remember,
  cluster(cluster) {
    state.cluster = cluster;
    state.processes = new Map(cluster.processes.map((process) => [keyOf(process), process]));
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
    sample(cluster);
  },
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
