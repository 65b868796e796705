// Parses server-sent events. The console uses fetch for them, because EventSource cannot send a token.

/**
 * Yields the fields of each event. A comment is yielded by itself, as the field `comment`.
 * @param {Response} response
 * @returns {AsyncGenerator<Record<string, string>>}
 */
export async function* serverEvents(response) {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  /** @type {Record<string, string>} */
  let fields = {};
  let unfinished = "";

  for (let chunk; (chunk = (await reader?.read())?.value) !== undefined;) {
    const lines = chunk.split("\n");
    lines[0] = unfinished + lines[0];
    unfinished = lines.pop() ?? "";

    for (const line of lines) {
      const colon = line.indexOf(":");
      if (colon === 0) yield { comment: line.slice(2) };
      else if (line) fields[line.slice(0, colon)] = line.slice(colon + 2);
      else {
        yield fields;
        fields = {};
      }
    }
  }
}
