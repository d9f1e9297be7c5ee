// Keyboard shortcuts for the review page, and guards against unintended input. The page also works without this script.
"use strict";

const form = document.querySelector("form");
const boxes = [...document.querySelectorAll("input[name=correct]")];
const save = document.querySelector("button[value=save]");
const hasUnsavedTicks = () => boxes.some((box) => box.checked !== box.defaultChecked);
const update = () => {
  if (!save) return;
  save.disabled = !boxes.some((box) => box.checked);
  document.querySelector("#unsaved").hidden = !hasUnsavedTicks();
  document.querySelector("#stored").hidden = hasUnsavedTicks();
};
document.addEventListener("change", update);
// A page from the browser's cache may show an outdated judgement.
window.addEventListener("pageshow", (event) => (event.persisted ? location.reload() : update()));
update();

let hasClicked = false;
document.addEventListener("click", (event) => {
  const beganOnPreviousPage = event.detail > 1 && !hasClicked;
  const wouldDropTicks = event.target.closest("a") && hasUnsavedTicks();
  if (beganOnPreviousPage || wouldDropTicks) event.preventDefault();
  hasClicked ||= event.detail === 1;
});

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  // Enter keeps its usual meaning on a button or link that has the focus.
  if (event.key === "Enter" && event.target.matches("button, a")) return;
  const target = [...document.querySelectorAll("[data-key]")].find((one) => one.dataset.key === event.key.toLowerCase());
  if (!target) return;
  event.preventDefault();
  // A key that is held down or pressed twice must not judge a prompt that the user has not seen.
  const isTooEarly = target.matches("[value=none], [value=skip]") && form.getAnimations().length > 0;
  if (!event.repeat && !isTooEarly) target.click();
});
