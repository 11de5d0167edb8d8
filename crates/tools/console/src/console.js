// Refreshes a live page, moves the cursor of the charts, and copies commands.
"use strict";

const REFRESH_MILLIS = 5000;
const queryAll = (selector, root = document) => [...root.querySelectorAll(selector)];
const liveIndicator = document.querySelector("#state.live");
// The chart position at which the current drag started, or null if there is no drag.
let dragStart = null;

async function refresh() {
  const main = document.querySelector("main");
  const isUserSelecting = () => dragStart !== null || !getSelection().isCollapsed;
  if (document.hidden || isUserSelecting()) return;

  try {
    const response = await fetch(location.href);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (!response.ok) throw new Error((page.querySelector("h1") ?? page.body).textContent);
    if (isUserSelecting()) return;

    // Replace the content, but preserve the focus and the scroll positions.
    const focusedIndex = queryAll("a, button", main).indexOf(document.activeElement);
    const scrollOffsets = queryAll(".scroll", main).map((box) => box.scrollLeft);
    main.replaceChildren(...page.querySelector("main").childNodes);
    queryAll("a, button", main)[focusedIndex]?.focus({ preventScroll: true });
    for (const [index, box] of queryAll(".scroll", main).entries()) {
      box.scrollLeft = scrollOffsets[index] ?? 0;
    }
    Object.assign(liveIndicator, { className: "live", textContent: "live", title: "" });
  } catch (error) {
    Object.assign(liveIndicator, { className: "stale", textContent: "stale", title: error.message });
  }
}

function scheduleRefresh() {
  setTimeout(() => refresh().then(scheduleRefresh), REFRESH_MILLIS);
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
  dragStart = chartPosition(event);
});

// Zooms in on the time range that the drag selected.
addEventListener("pointerup", (event) => {
  const start = dragStart;
  const end = chartPosition(event);
  dragStart = null;
  if (!start || !end || Math.abs(end.fraction - start.fraction) < 0.02) return;

  const url = new URL(location.href);
  url.searchParams.set("range", Math.ceil(Math.abs(end.time - start.time) / 1000));
  url.searchParams.set("until", Math.ceil(Math.max(end.time, start.time)));
  location.assign(url);
});

addEventListener("click", async ({ target }) => {
  if (!target.matches("button.copy")) return;
  const clipboardWrite = navigator.clipboard.writeText(target.previousElementSibling.textContent);
  target.textContent = await clipboardWrite.then(() => "Copied", () => "Not copied");
});

addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.matches("input")) return;
  event.preventDefault();
  document.querySelector("#search").focus();
});

if (liveIndicator) scheduleRefresh();
