// The page's state, and the events that change it.

import { nodeSection, summary, verdict } from "./cluster.js";
import { byId, h, patch } from "./dom.js";
import { readings, signIn } from "./feed.js";
import { age, sentence } from "./format.js";
import { httpsSection } from "./https.js";
import { policySection } from "./policy.js";
import { problemSection } from "./problems.js";
import { handleKey } from "./keyboard.js";
import { networkSection } from "./networks.js";
import { footnotes, matching, serviceTable } from "./services.js";

/** Readings are due every 2 s. */
const STALE_MS = 8000;

/** The newest reading, also during a pause. */
const feed = { overview: null, readAt: 0, failure: null, running: false };

/** The reading on the screen, and the user's choices. */
const view = {
  overview: null,
  readAt: 0,
  stale: false,
  nodes: new Map(),
  paused: false,
  filter: "",
  order: "backends",
  node: null,
  allNodes: false,
  allRoutes: false,
  open: new Set(),
  allBackends: new Set(),

  nodeName: (id) => view.nodes.get(id)?.name ?? `node ${id}`,
  set(choices) {
    Object.assign(view, choices);
    render();
  },
  toggle(names, name) {
    if (!names.delete(name)) names.add(name);
    render();
  },
};

function render() {
  if (!view.paused) Object.assign(view, { overview: feed.overview, readAt: feed.readAt });
  renderHeader();
  const { overview } = view;
  byId("overview").hidden = byId("pause").hidden = !overview;
  if (!overview) return;
  view.nodes = new Map(overview.nodes.map((node) => [node.id, node]));
  if (!view.nodes.has(view.node)) view.node = null;
  const services = matching(view);
  const of = services.length < overview.services.length ? ` of ${overview.services.length}` : "";
  patch(byId("problems"), problemSection(overview));
  patch(byId("nodes"), nodeSection(view));
  patch(byId("matches"), `${services.length}${of}`, view.node !== null && ` on ${view.nodeName(view.node)}`);
  patch(byId("services"), serviceTable(services, view));
  patch(byId("footnotes"), footnotes(overview));
  patch(byId("https"), httpsSection(view));
  patch(byId("policy"), policySection(overview));
  patch(byId("networks"), networkSection(overview));
}

/** Renders all that depends on the age of the reading. */
function renderHeader() {
  const { overview, paused } = view;
  const late = overview && Date.now() - feed.readAt > STALE_MS;
  const failure = feed.failure ?? (late ? { message: "the next reading is overdue" } : null);
  view.stale = Boolean(failure);
  const [tone, word] = freshness();
  document.body.classList.toggle("stale", view.stale);
  document.title = word === "Live" ? `${verdict(overview).text} · netd` : "netd";
  const old = overview && (paused || view.stale) && `, ${age(Date.now() - view.readAt)} old`;
  patch(byId("freshness"), word && h("span", { class: tone }, h("i", { class: "dot ready" }), word, old));
  patch(byId("origin"), overview && `cluster ${overview.cluster.slice(0, 8)}, seen from ${overview.seen_from}`);
  patch(byId("pause"), paused ? "Resume" : "Pause");
  patch(byId("alert"), warning(failure));
  patch(byId("summary"), overview && summary(view));
}

function freshness() {
  if (!view.overview) return feed.running ? ["muted", "Connecting"] : [];
  if (view.stale) return ["warn", "Stale"];
  if (view.paused) return ["warn", "Paused"];
  return view.overview.agreeing === null ? ["warn", "Unconfirmed"] : ["good", "Live"];
}

/** Has no running age in it, since screen readers announce each change. */
function warning(failure) {
  const { overview, readAt } = view;
  if (failure) {
    const lead = overview ? `Not updated since ${new Date(readAt).toLocaleTimeString()}.` : "No data.";
    const hint = failure.hint && [" Try: ", h("code", {}, failure.hint)];
    return h("p", {}, h("b", {}, lead), ` ${sentence(failure.message)}`, hint);
  }
  if (overview?.agreeing !== null) return null;
  return h(
    "p",
    {},
    h("b", {}, "May be out of date."),
    ` ${overview.seen_from} reaches no leader, and shows its last view.`,
  );
}

async function follow() {
  if (feed.running) return;
  feed.running = true;
  render();
  for await (const { body, failure, refusal } of readings()) {
    feed.failure = failure;
    if (body) Object.assign(feed, { overview: body, readAt: Date.now() });
    byId("sign-in").hidden = !refusal;
    if (refusal) askForToken(refusal);
    render();
  }
}

function askForToken({ hint }) {
  Object.assign(feed, { overview: null, running: false });
  view.paused = false;
  patch(byId("advice"), hint);
  byId("token").focus();
}

async function enter(token) {
  patch(byId("refusal"));
  const error = token && (await signIn(token));
  patch(byId("refusal"), error && sentence(error.message));
  follow();
}

/** A link has its token in the fragment, which browsers send to no server or proxy. */
function enterByLink() {
  const token = location.hash.match(/^#token=(.+)/)?.[1];
  history.replaceState(null, "", location.pathname);
  enter(token);
}

byId("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  enter(byId("token").value.trim());
  event.target.reset();
});
byId("pause").addEventListener("click", () => view.set({ paused: !view.paused }));
byId("filter").addEventListener("input", ({ target }) => view.set({ filter: target.value }));
addEventListener("keydown", handleKey);
addEventListener("resize", render);
addEventListener("hashchange", enterByLink);
setInterval(renderHeader, 1000);
enterByLink();
