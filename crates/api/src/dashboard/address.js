// The view is stored in the URL fragment, so that it can be shared as a link. The parameters are `q` (the search), `by`
// (how the map is grouped), `colour`, `sort`, `period` (of gaps and availability), and the `flow` or `node` whose panel
// is open. `page=catalogs` selects the catalog page, and `catalog` the catalog that it shows. `page=usage` selects
// the usage page, which has `month` and `per`.

import { element } from "./dom.js";
import { number } from "./format.js";

export const address = () => new URLSearchParams(location.hash.slice(1));

/** Returns the current URL fragment with `changes` applied. A null or empty value removes the parameter. */
export function withParams(changes) {
  const next = address();
  for (const [name, value] of Object.entries(changes)) value ? next.set(name, value) : next.delete(name);
  return `#${next}`;
}

/** Like `withParams`, but also closes the open panel. */
export const withoutPanel = (changes) => withParams({ flow: null, node: null, ...changes });

/** Converts a label value to a search term. Spaces separate terms, so they are replaced with underscores. */
export const searchable = (text) => String(text).replace(/\s+/g, "_");

export const searchLink = (query, ...content) => element("a", { href: withoutPanel({ q: query, page: null, catalog: null }) }, ...content);
export const labelLink = (key, value) => searchLink(`${key}=${searchable(value)}`, `${key}=${value}`);
export const catalogLink = (name, ...content) => element("a", { href: withoutPanel({ page: "catalogs", catalog: name }) }, ...content);
export const flowLink = (id, ...content) => element("a.id", { href: withoutPanel({ flow: id }) }, ...(content.length ? content : [id]));
/** Returns links to the flows that the API names, and the number of the others. */
export const flowLinks = ({ flows, count }) => [flows.map((id, index) => [index > 0 && ", ", flowLink(id)]), count > flows.length && ` and ${number(count - flows.length)} more`];
export const nodeLink = (name) => (name ? element("a.id", { href: withoutPanel({ node: name }) }, name) : "–");
