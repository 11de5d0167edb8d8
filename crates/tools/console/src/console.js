// Refreshes a live page, warns if a page is out of date, moves the cursor of the charts, and copies
// values and commands.
"use strict";

const REFRESH_MILLIS = 5000;
const TICK_MILLIS = 250;
// How long an answer may take. After a slow one, the page waits longer for the next.
const PATIENCE_MILLIS_MIN = 2500;
const PATIENCE_MILLIS_MAX = 15000;
// The age from which a page that is not refreshed says so.
const FIXED_PAGE_MILLIS = 60000;

const queryAll = (selector, root = document) => [...root.querySelectorAll(selector)];
const findMain = (root = document) => root.querySelector("main");
const isRefreshed = () => ["live", "failed"].includes(findMain().dataset.freshness);

// The chart position at which the current drag started, or null if there is no drag.
let dragStart = null;
let isPointerDown = false;
let isFetching = false;
let shownAt = Date.now();
let answeredAt = Date.now();
let lastFetchMillis = Number(findMain().dataset.buildMillis);
// Why the last request failed, or null if it did not.
let failure = null;
// Content that waits until it would no longer destroy a selection or a click, or null.
let pendingMain = null;

function hasSelection() {
  const selection = getSelection();
  return !selection.isCollapsed && selection.containsNode(findMain(), true);
}

// Returns the headline and the warnings of a page.
function summarize(main) {
  const parts = [main.querySelector("h1"), ...queryAll(".alert", main)];
  return parts.map((part) => part.textContent).join(" ");
}

// Fetches new content or, for a page that is not refreshed, finds out whether a member responds.
async function poll() {
  const startedAt = Date.now();
  isFetching = true;
  try {
    const response = await fetch(isRefreshed() ? location.href : "ping");
    const text = await response.text();
    const main = findMain(new DOMParser().parseFromString(text, "text/html"));
    if (!main) {
      failure = `The console has refused this page. ${text}`;
    } else if (isRefreshed()) {
      failure = null;
      pendingMain = main;
    } else {
      failure = response.ok ? null : summarize(main);
    }
  } catch {
    failure =
      "The console does not respond. Start etcdctl console and any SSH tunnel again, and open " +
      "the link that it prints.";
  }
  isFetching = false;
  answeredAt = Date.now();
  lastFetchMillis = answeredAt - startedAt;
}

// Replaces the content, but preserves the focus and the scroll positions.
function replaceMain(newMain) {
  const oldMain = findMain();
  const focusedIndex = queryAll("a, button", oldMain).indexOf(document.activeElement);
  const scrollOffsets = queryAll(".scroll", oldMain).map((box) => box.scrollLeft);
  oldMain.replaceWith(newMain);
  queryAll("a, button", newMain)[focusedIndex]?.focus({ preventScroll: true });
  for (const [index, box] of queryAll(".scroll", newMain).entries()) {
    box.scrollLeft = scrollOffsets[index] ?? 0;
  }
  shownAt = Date.now();
}

// Returns a word and a sentence that say why the page is out of date, or null if it is not.
function findProblem() {
  if (failure !== null) return { state: "stale", reason: failure };

  const patience = Math.min(Math.max(2 * lastFetchMillis, PATIENCE_MILLIS_MIN), PATIENCE_MILLIS_MAX);
  if (Date.now() - answeredAt > REFRESH_MILLIS + patience) {
    const reason =
      "An update is overdue, because a member or the console is slow to respond. If this lasts, " +
      "try the command at the end of this page.";
    return { state: "overdue", reason };
  }
  if (pendingMain !== null && hasSelection()) {
    const reason =
      "Updates are paused while text is selected. Click elsewhere to resume. " +
      `The latest news: ${summarize(pendingMain)}`;
    return { state: "paused", reason };
  }
  if (!isRefreshed() && Date.now() - shownAt > FIXED_PAGE_MILLIS) {
    return { state: "old", reason: "Reload it to see later changes." };
  }
  return null;
}

// Screen readers announce every change of an alert, and a change would end a selection.
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function showFreshness() {
  const { freshness, state, time } = findMain().dataset;
  const problem = findProblem();
  const warningState = problem?.state ?? (isRefreshed() && hasSelection() ? "paused" : null);
  const indicator = document.querySelector("#state");
  indicator.className = warningState ?? freshness;
  setText(indicator, warningState ?? state);

  // The banner moves the content, which must not happen under a pressed button.
  if (isPointerDown && problem?.state === "paused") return;
  const banner = document.querySelector("#outdated");
  banner.hidden = problem === null;
  setText(banner, problem ? `This page is from ${time}. ${problem.reason}` : "");
  document.body.dataset.problem = problem?.state ?? "";
}

function tick() {
  if (document.hidden || findMain().dataset.freshness === "past") return;

  if (!isFetching && Date.now() - answeredAt >= REFRESH_MILLIS) poll();
  if (pendingMain !== null && !isPointerDown && !hasSelection()) {
    replaceMain(pendingMain);
    pendingMain = null;
  }
  showFreshness();
}

// Returns the pointer's position as a fraction of the chart's width and as a time, or null if the
// pointer is not over a chart.
function chartPosition(event) {
  const chart = event.target.closest?.("svg[data-start]");
  if (!chart) return null;

  const box = chart.getBoundingClientRect();
  const fraction = Math.min(Math.max((event.clientX - box.left) / box.width, 0), 0.999);
  const start = Number(chart.dataset.start);
  const end = Number(chart.dataset.end);
  return { fraction, time: start + fraction * (end - start) };
}

// Moves the cursor of every chart, and shows the values at the pointer's position.
addEventListener("pointermove", (event) => {
  // The button may have been released outside the window.
  isPointerDown &&= event.buttons !== 0;
  const pointer = chartPosition(event);
  const anchor = dragStart ?? pointer;
  for (const cursor of queryAll(".cursor")) {
    const left = pointer ? Math.min(pointer.fraction, anchor.fraction) * 1000 : 0;
    const width = pointer ? Math.abs(pointer.fraction - anchor.fraction) * 1000 + 3 : 0;
    cursor.setAttribute("x", left);
    cursor.setAttribute("width", width);
  }

  for (const value of queryAll("[data-values]")) {
    const { values, last } = value.dataset;
    value.textContent = pointer ? values.split("|")[Math.floor(pointer.fraction * 100)] : last;
  }

  const ageSecs = pointer ? Math.round((Date.now() - pointer.time) / 1000) : 0;
  const ageText = ageSecs < 120 ? `${ageSecs} s ago` : `${Math.round(ageSecs / 60)} min ago`;
  for (const label of queryAll(".moment")) {
    label.textContent = pointer ? ageText : "";
  }
});

addEventListener("pointerdown", (event) => {
  isPointerDown = event.button === 0;
  dragStart = chartPosition(event);
});

addEventListener("pointercancel", () => {
  isPointerDown = false;
  dragStart = null;
});

// Zooms in on the time range that the drag selected.
addEventListener("pointerup", (event) => {
  const start = dragStart;
  const end = chartPosition(event);
  isPointerDown = false;
  dragStart = null;
  if (!start || !end || Math.abs(end.fraction - start.fraction) < 0.02) return;

  const url = new URL(location.href);
  url.searchParams.delete("skip");
  url.searchParams.set("range", Math.ceil(Math.abs(end.time - start.time) / 1000));
  url.searchParams.set("until", Math.ceil(Math.max(end.time, start.time)));
  location.assign(url);
});

addEventListener("click", async ({ target }) => {
  if (!target.matches("button.copy")) return;
  const { text } = target.dataset;
  const clipboardWrite = navigator.clipboard.writeText(
    text === undefined ? target.previousElementSibling.textContent : decodeURIComponent(text),
  );
  target.textContent = await clipboardWrite.then(() => "Copied", () => "Not copied");
});

addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.matches("input")) return;
  event.preventDefault();
  document.querySelector("#search").focus();
});

addEventListener("visibilitychange", tick);
setInterval(tick, TICK_MILLIS);
