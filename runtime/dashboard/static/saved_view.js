// Keep what the user has chosen across a reload. It lies in the tab's history, which no other
// page can read.

const choices = { ...history.state };

export function readChoice(key) {
  return choices[key];
}

/** Store a value that JSON can hold. `undefined` removes the choice. */
export function saveChoice(key, value) {
  if (JSON.stringify(value) !== JSON.stringify(choices[key])) {
    choices[key] = value;
    storeChoices();
  }
}

/** Copy the choices into the current entry of the history. Each new entry needs that. */
export function storeChoices() {
  history.replaceState(choices, "");
}
