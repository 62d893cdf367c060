// The search: words that a flow's id, state, reason, node or labels must have, all of them.

export const search = { isOn: false, finds: () => true };

/** Searches for that from now on. */
export function searchFor(text) {
  const terms = text.toLowerCase().split(/\s+/).filter(Boolean).map(whole);
  search.isOn = terms.length > 0;
  search.finds = (flow) => terms.every((term) => flow.words.includes(term));
}

/** `node=n1` is never `node=n10`, since actions follow the search. `customer=` finds any value, and half an id finds it, too. */
function whole(term) {
  if (!term.includes("=")) return term;
  return term.endsWith("=") ? ` ${term}` : ` ${term} `;
}
