#!/usr/bin/env bash
# Checks that a cross-site page, loaded in Chromium on the server's machine, can neither read nor change keys.
# Usage: browser.sh BIN WORK. BIN contains kvd and kvcli, and WORK is a scratch directory.
set -euo pipefail
bin=$(realpath "$1") work=$2
rm -rf "$work"
mkdir -p "$work/page"
cd "$work"
export KVD_CONFIG=/dev/null HOME=$PWD
ready=$("$bin/kvd" start --listen 127.0.0.1:0 --resp off --data-dir data --log-format json)
kvd=$(sed 's/.*"listen":\["\([^"]*\)".*/\1/' <<<"$ready")
export KVD_URL=http://$kvd
"$bin/kvcli" set -q secret=untouched

cat >page/index.html <<PAGE
<!doctype html><title>another site</title><iframe name="frame"></iframe>
<form method="post" target="frame" enctype="text/plain" action="http://$kvd/v1/keys/secret"><input name="a" value="b"></form>
<ul></ul><script>
const say = text => document.querySelector("ul").append(Object.assign(document.createElement("li"), {textContent: text}));
const url = "http://$kvd/v1/keys/secret";
const tries = {
  read: () => fetch(url).then(answer => answer.text()),
  readOpaque: () => fetch(url, {mode: "no-cors"}).then(answer => answer.text()),
  put: () => fetch(url, {method: "PUT", body: "stolen"}).then(answer => answer.text()),
  post: () => fetch("http://$kvd/v1/mset", {method: "POST", mode: "no-cors", body: '{"items":[{"key":"secret","value":"stolen"}]}'}),
  clear: () => fetch("http://$kvd/v1/keys?all=true", {method: "DELETE"}),
};
(async () => {
  document.forms[0].submit();
  for (const [name, attempt] of Object.entries(tries)) {
    try { say(name + ": " + ((await attempt()) || "nothing")); } catch (error) { say(name + ": refused"); }
  }
  say("done");
})();
</script>
PAGE
python3 -u -m http.server --bind 127.0.0.1 --directory page 0 >server.txt 2>&1 &
server=$!
trap 'kill $server; "$bin/kvd" stop --data-dir data >/dev/null' EXIT
until site=$(grep -o 'port [0-9]*' server.txt); do kill -0 $server; done

flags=(--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update --disable-sync)
# Chromium cannot use its sandbox when it runs as root.
if [ "$(id -u)" = 0 ]; then flags+=(--no-sandbox); fi
seen=$(chromium "${flags[@]}" --user-data-dir="$PWD/profile" --virtual-time-budget=10000 --dump-dom "http://localhost:${site#port }/" 2>chromium.txt)
[[ $seen == *'<li>done</li>'* ]] || { echo "error: the page did not run: $seen" >&2; exit 1; }
if [[ $seen == *untouched* ]]; then echo "error: the page has read the key: $seen" >&2; exit 1; fi
[ "$("$bin/kvcli" get secret)" = untouched ] || { echo 'error: the page has changed the key' >&2; exit 1; }
echo 'a page of another site can neither read nor change a key'
