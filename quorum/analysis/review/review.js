// Keyboard shortcuts for the review page. The page also works without this script.
"use strict";

const save = document.querySelector("button[value=save]");
const update = () => { if (save) save.disabled = !document.querySelector("input[name=correct]:checked"); };
document.addEventListener("change", update);
window.addEventListener("pageshow", update);
update();

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  // Enter keeps its usual meaning on a button or link that has the focus.
  if (event.key === "Enter" && event.target.matches("button, a")) return;
  const target = [...document.querySelectorAll("[data-key]")].find((one) => one.dataset.key === event.key.toLowerCase());
  if (!target) return;
  event.preventDefault();
  // A key that is held down must not judge prompts that the user has not seen.
  if (!event.repeat) target.click();
});
