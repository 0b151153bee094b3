// Builds the page's elements and formats its numbers. Text is always added as text, never as markup.

export const whole = new Intl.NumberFormat("en");
export const names = new Intl.Collator("en", { numeric: true });

export function element(tag, attributes = {}, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) made.addEventListener(name.slice(2), value);
    else if (value !== null && value !== false) made.setAttribute(name, value === true ? "" : value);
  }
  made.append(...children);
  return made;
}

export function count(number, one, many = `${one}s`) {
  return `${whole.format(number)} ${number === 1 ? one : many}`;
}

export function seconds(ms) {
  return ms < 9950 ? `${(Math.max(ms, 0) / 1000).toFixed(1)} s` : count(Math.round(ms / 1000), "s", "s");
}

// Replaces the children of `parent`, keeping unchanged nodes so that they retain focus and selected text.
export function replace(parent, children) {
  children.forEach((child, at) => {
    const node = typeof child === "string" ? document.createTextNode(child) : child;
    const present = parent.childNodes[at];
    if (!present) parent.append(node);
    else if (!present.isEqualNode(node)) present.replaceWith(node);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

export function formatTime(at_ms) {
  const at = new Date(at_ms);
  const time = at.toDateString() === new Date().toDateString() ? at.toLocaleTimeString() : at.toLocaleString();
  return element("time", { datetime: at.toISOString(), title: at.toLocaleString() }, time);
}
