// Refreshes a live page, moves the cursor of the charts, and copies commands.
"use strict";

const REFRESH_MILLIS = 5000;
const all = (selector, root = document) => [...root.querySelectorAll(selector)];
const state = document.querySelector("#state.live");
// Where a drag over a chart has begun, as a part of its width.
let dragStart = null;

async function refresh() {
  const main = document.querySelector("main");
  const isInUse = () => dragStart !== null || !getSelection().isCollapsed;
  if (document.hidden || isInUse()) return;
  try {
    const response = await fetch(location.href);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (!response.ok) throw new Error((page.querySelector("h1") ?? page.body).textContent);
    if (isInUse()) return;
    const focused = all("a, button", main).indexOf(document.activeElement);
    const offsets = all(".scroll", main).map((box) => box.scrollLeft);
    main.replaceChildren(...page.querySelector("main").childNodes);
    all("a, button", main)[focused]?.focus({ preventScroll: true });
    all(".scroll", main).forEach((box, at) => (box.scrollLeft = offsets[at] ?? 0));
    Object.assign(state, { className: "live", textContent: "live", title: "" });
  } catch (error) {
    Object.assign(state, { className: "stale", textContent: "stale", title: error.message });
  }
}

function keepFresh() {
  setTimeout(() => refresh().then(keepFresh), REFRESH_MILLIS);
}

// Returns the part of a chart's width at which the pointer is, and its time.
function locate(event) {
  const chart = event.target.closest?.("svg[data-start]");
  if (!chart) return null;
  const box = chart.getBoundingClientRect();
  const part = Math.min(Math.max((event.clientX - box.left) / box.width, 0), 0.999);
  const [start, end] = [Number(chart.dataset.start), Number(chart.dataset.end)];
  return { part, time: start + part * (end - start) };
}

addEventListener("pointermove", (event) => {
  const at = locate(event);
  const from = dragStart ?? at;
  for (const cursor of all(".cursor")) {
    cursor.setAttribute("x", at ? Math.min(at.part, from.part) * 1000 : 0);
    cursor.setAttribute("width", at ? Math.abs(at.part - from.part) * 1000 + 3 : 0);
  }
  for (const value of all("[data-values]")) {
    const { values, last } = value.dataset;
    value.textContent = at ? values.split("|")[Math.floor(at.part * 100)] : last;
  }
  const ago = at ? Math.round((Date.now() - at.time) / 1000) : 0;
  const words = ago < 120 ? `${ago} s ago` : `${Math.round(ago / 60)} min ago`;
  all(".moment").forEach((label) => (label.textContent = at ? words : ""));
});

addEventListener("pointerdown", (event) => (dragStart = locate(event)));

addEventListener("pointerup", (event) => {
  const [from, to] = [dragStart, locate(event)];
  dragStart = null;
  if (!from || !to || Math.abs(to.part - from.part) < 0.02) return;
  const address = new URL(location.href);
  address.searchParams.set("range", Math.ceil(Math.abs(to.time - from.time) / 1000));
  address.searchParams.set("until", Math.ceil(Math.max(to.time, from.time)));
  location.assign(address);
});

addEventListener("click", async ({ target }) => {
  if (!target.matches("button.copy")) return;
  const copying = navigator.clipboard.writeText(target.previousElementSibling.textContent);
  target.textContent = await copying.then(() => "Copied", () => "Not copied");
});

addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.matches("input")) return;
  event.preventDefault();
  document.querySelector("#search").focus();
});

if (state) keepFresh();
