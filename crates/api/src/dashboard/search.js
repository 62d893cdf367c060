// The flow search. A flow matches if every term occurs in its ID, state, reason, node or labels.

export const search = { isActive: false, matches: () => true };

/** Sets the current search query. */
export function searchFor(text) {
  const terms = text.toLowerCase().split(/\s+/).filter(Boolean).map(anchor);
  search.isActive = terms.length > 0;
  search.matches = (flow) => terms.every((term) => flow.searchText.includes(term));
}

/**
 * Makes a `key=value` term match exactly, so that a bulk action on `node=n1` never affects `node=n10`. A term such as
 * `customer=` matches any value, and a term without `=` matches any substring.
 */
function anchor(term) {
  if (!term.includes("=")) return term;
  return term.endsWith("=") ? ` ${term}` : ` ${term} `;
}
