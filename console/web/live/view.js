// The Live view: the changes of keys, or the messages of channels.

import { html } from "../lib/preact.js";
import { navigate } from "../lib/route.js";
import { Changes } from "./changes.js";
import { Messages } from "./messages.js";

/** @param {ViewProps} props */
export function LiveView(props) {
  const { route, access } = props;
  const readsKeys = access.readable.length > 0;
  const showsChannels = route.channel !== undefined || !readsKeys;

  const showKeys = () => navigate({ ...route, channel: undefined });
  const showChannels = () => navigate({ ...route, channel: route.channel ?? "" });
  return html`
    <main class="live">
      <h1 class="hidden">Live</h1>
      ${
        readsKeys &&
        html`
        <div class="segments" role="group" aria-label="Follow">
          <button aria-pressed=${!showsChannels} onClick=${showKeys}>Keys</button>
          <button aria-pressed=${showsChannels} onClick=${showChannels}>Channels</button>
        </div>`
      }
      <${showsChannels ? Messages : Changes} ...${props} />
    </main>`;
}
