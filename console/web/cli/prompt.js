// The input of the command line, with its completions, its history and the syntax of the current command.

import { useShortcuts } from "../lib/hooks.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/preact.js";
import { findCommand, suggest } from "./docs.js";

/**
 * `onRun` throws to reject a line, which then stays in the input.
 * @param {{ commands: import("./docs.js").CommandDoc[], history: string[], onRun: (line: string) => void }} props
 */
export function Prompt({ commands, history, onRun }) {
  const input = /** @type {Ref<HTMLInputElement>} */ (useRef(null));
  const list = /** @type {Ref<HTMLElement>} */ (useRef(null));
  const [line, setLine] = useState("");
  const [suggests, setSuggests] = useState(false);
  const [selected, setSelected] = useState(-1);
  const [error, setError] = useState("");
  // How many commands the user has gone back, and the line that was being typed before.
  const recall = useRef({ depth: 0, typed: "" }).current;

  const suggestions = suggests ? suggest(commands, line) : [];
  const command = findCommand(commands, selected >= 0 && suggestions[selected] ? completed(selected) : line);
  useLayoutEffect(() => input.current?.focus(), []);
  useLayoutEffect(() => {
    list.current?.children[selected]?.scrollIntoView({ block: "nearest" });
  }, [selected]);
  useShortcuts({ "/": () => input.current?.focus() });

  /**
   * @param {string} text
   * @param {boolean} withSuggestions
   */
  function show(text, withSuggestions) {
    setLine(text);
    setSuggests(withSuggestions);
    setSelected(-1);
    setError("");
  }

  function closeList() {
    setSuggests(false);
    setSelected(-1);
  }

  /** @param {number} index */
  function completed(index) {
    return `${line.slice(0, line.search(/(?<!\S)\S*$/))}${suggestions[index].word} `;
  }

  /** @param {number} steps */
  function goBack(steps) {
    if (!recall.depth) recall.typed = line;
    recall.depth = Math.max(0, Math.min(history.length, recall.depth + steps));
    show(recall.depth ? history[history.length - recall.depth] : recall.typed, false);
  }

  /** @param {SubmitEvent} event */
  function onSubmit(event) {
    event.preventDefault();
    input.current?.focus();
    try {
      onRun(line);
      recall.depth = 0;
      show("", false);
    } catch (rejection) {
      closeList();
      setError(/** @type {Error} */ (rejection).message);
    }
  }

  /** @param {KeyboardEvent} event */
  function onKeyDown(event) {
    const { key, shiftKey } = event;
    const isOpen = suggestions.length > 0;
    if (event.isComposing) return;

    if (isOpen && key === "Tab" && !shiftKey) show(completed(Math.max(0, selected)), true);
    else if (isOpen && key === "Enter" && selected >= 0) show(completed(selected), true);
    else if (isOpen && key === "ArrowDown") setSelected((selected + 1) % suggestions.length);
    else if (isOpen && key === "ArrowUp") setSelected((selected > 0 ? selected : suggestions.length) - 1);
    else if (isOpen && key === "Escape") closeList();
    else if (key === "ArrowUp") goBack(1);
    else if (key === "ArrowDown") goBack(-1);
    else return;

    event.preventDefault();
    event.stopPropagation();
  }

  /** An input would join the lines, and so turn the later commands into arguments of the first. */
  function onPaste(/** @type {ClipboardEvent} */ event) {
    if (!/[\r\n]/.test(event.clipboardData?.getData("text").trim() ?? "")) return;
    event.preventDefault();
    setError('Paste one line at a time. For a line break in a value, write "\\n" in double quotes.');
  }

  const onInput = (/** @type {FieldEvent} */ { currentTarget: { value, selectionEnd } }) =>
    show(value, selectionEnd === value.length);
  const option = (/** @type {import("./docs.js").Suggestion} */ { word, summary }, /** @type {number} */ index) => {
    // Preventing the default keeps the focus in the input.
    const choose = (/** @type {MouseEvent} */ event) => {
      event.preventDefault();
      show(completed(index), true);
    };
    return html`
      <li id="suggestion-${index}" role="option" aria-selected=${index === selected} onMouseDown=${choose}>
        <code>${word}</code><span class="quiet">${summary}</span>
      </li>`;
  };
  return html`
    <form class="prompt" autocomplete="off" onSubmit=${onSubmit}>
      <ul ref=${list} id="suggestions" class="panel" role="listbox" aria-label="Completions" hidden=${!suggestions.length}>
        ${suggestions.map(option)}
      </ul>
      <div class="bar">
        <input ref=${input} role="combobox" aria-label="Command" aria-controls="suggestions" aria-autocomplete="list"
          aria-expanded=${suggestions.length > 0} aria-activedescendant=${selected >= 0 ? `suggestion-${selected}` : undefined}
          aria-describedby="syntax" placeholder="A Redis command, such as GET greeting" spellcheck=${false} autocapitalize="off"
          value=${line} onInput=${onInput} onKeyDown=${onKeyDown} onPaste=${onPaste} onBlur=${closeList} />
        <button class="primary">Run</button>
      </div>
      <div id="syntax" class="syntax">
        ${error && html`<p class="bad" role="alert">${error}</p>`}
        ${
          command &&
          html`
          <p><code><strong>${command.name}</strong> ${command.syntax}</code></p>
          <p class="quiet">${command.summary} ${command.complexity}</p>`
        }
      </div>
    </form>`;
}
