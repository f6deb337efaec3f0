// Returns the reader to their place on a page after Back, Forward or a reload.
//
// The browser cannot do that, because the content arrives after it has tried. A place is the scroll
// position and the focused link. It is stored under an id that belongs to the history entry.

let shownId = null;

function savePlace() {
  if (!shownId) return;
  const place = { top: scrollY, href: document.activeElement?.getAttribute("href") };
  try {
    sessionStorage.setItem(shownId, JSON.stringify(place));
  } catch {
    // The storage is disabled or full, so the page will open at its top.
  }
}

function savedPlace() {
  try {
    return JSON.parse(sessionStorage.getItem(shownId)) ?? {};
  } catch {
    return {};
  }
}

/** Save the place in content that is about to be replaced. */
export function leavePlace() {
  savePlace();
  shownId = null;
}

/** Go to the saved place, or to the top. Call this once the content of the current history entry is shown. */
export function restorePlace() {
  shownId = history.state?.placeId ?? `place ${Math.random()}`;
  history.replaceState({ ...history.state, placeId: shownId }, "");
  const { top = 0, href } = savedPlace();
  if (document.activeElement === document.body) {
    [...document.links].find((link) => link.getAttribute("href") === href)?.focus({ preventScroll: true });
  }
  scrollTo(0, top);
}

history.scrollRestoration = "manual";
addEventListener("pagehide", savePlace);
