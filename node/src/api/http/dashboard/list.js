// Search and paging for long lists.

import { empty } from "./components.js";
import { h } from "./dom.js";
import { render } from "./state.js";

/** Number of items that are shown at first, and that "Show more" adds. */
const FIRST_PAGE = 50;
const NEXT_PAGE = 200;

export class List {
  limit = FIRST_PAGE;

  /** With `params`, the query parameters of the page, the search text is kept in the URL as `q`. */
  constructor(params) {
    this.params = params;
    this.query = params?.get("q") ?? "";
  }

  searchBox(placeholder) {
    const oninput = (event) => {
      [this.query, this.limit] = [event.target.value, FIRST_PAGE];
      if (this.params) history.replaceState(null, "", location.hash.split("?")[0] + (this.query && `?${new URLSearchParams({ q: this.query })}`));
      render();
    };
    const input = h("input", { id: "search", type: "search", value: this.query, placeholder, "aria-label": placeholder, autocomplete: "off", spellcheck: "false", oninput });
    return h("div.search", null, input, h("kbd", { "aria-hidden": "true" }, "/"));
  }

  /** Returns the items whose `textOf(item)` contains every word of the search text. */
  filter(items, textOf) {
    const words = this.query.toLowerCase().split(/\s+/).filter(Boolean);
    return items.filter((item) => words.every((word) => textOf(item).toLowerCase().includes(word)));
  }

  /** Renders the first items with `view(items)`, or `emptyText` if there are none. */
  show(items, view, emptyText) {
    if (!items.length) return empty(this.query.trim() ? "Nothing matches the search." : emptyText);
    const onclick = () => {
      this.limit += NEXT_PAGE;
      render();
    };
    const more = items.length > this.limit && h("button.more", { type: "button", onclick }, `Show more (${this.limit} of ${items.length})`);
    return [view(items.slice(0, this.limit)), more];
  }
}
