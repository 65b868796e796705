//! Fuzzes kvd's own parsers and its replacements for Lua's library functions with seeded random input. Functions that
//! exist in stock Lua are compared against it, and codecs are checked by round trip.

use fastrand::Rng;
use mlua::{Lua, LuaString};

use crate::rig::{Harness, LARGE, bulk};

/// Lua code that formats values deterministically, so that equal tables produce equal text.
const SHOW: &str = "local function show(...)
      local text = ''
      for i = 1, select('#', ...) do
        local value = select(i, ...)
        if type(value) == 'table' then
          local members = {}
          for k, v in pairs(value) do members[#members + 1] = show(k, v) end
          table.sort(members)
          text = text .. '{' .. table.concat(members) .. '}'
        else text = text .. type(value) .. ' ' .. tostring(value) .. ',' end
      end
      return text
    end";

/// Concatenates pieces chosen at random from the `|`-separated list `pieces`.
fn mix(rng: &mut Rng, pieces: &str, count_max: usize) -> Vec<u8> {
    let pieces: Vec<&str> = pieces.split('|').collect();
    (0..rng.usize(..=count_max)).flat_map(|_| pieces[rng.usize(..pieces.len())].bytes()).collect()
}

fn compare_with_lua(body: &str, rounds: u64, input: impl Fn(&mut Rng) -> Vec<Vec<u8>>) {
    let lua = Lua::new();
    let mut harness = Harness::new(LARGE);
    let script = format!("{SHOW} {body}");
    let stock = lua.load(&script).set_name("@user_script").into_function().unwrap();

    for seed in 0..rounds {
        let input = input(&mut Rng::with_seed(seed));
        let strings: Vec<LuaString> = input.iter().map(|bytes| lua.create_string(bytes).unwrap()).collect();
        lua.globals().set("ARGV", strings.clone()).unwrap();
        let expected = bulk(&stock.call::<LuaString>(()).unwrap().as_bytes());
        let reply = harness.run(&script, &input.iter().map(Vec::as_slice).collect::<Vec<_>>()).unwrap();
        assert!(reply == expected, "{strings:?}\n{}\n{}", reply.escape_ascii(), expected.escape_ascii());
    }
}

#[test]
fn tonumber_matches_lua() {
    let body = "local text, base = unpack(ARGV)
        local function try(...)
          local is_ok, result = pcall(tonumber, ...)
          return type(result) == 'number' and ('%.17g,'):format(result) or show(is_ok, result)
        end
        return try(text) .. try(text, base) .. try(text, 16) .. try(text, nil) .. try(tonumber(text), 36) .. try(base, text)
          .. try() .. try(nil) .. try({}) .. try({}, 2) .. try(1, {}) .. select(2, pcall(function() tonumber(text, 99) end))";
    compare_with_lua(body, 5000, |rng| {
        let pieces = "0|1|7|10|99999999999|4503599627370497|.|.|-|+|e|E-|e30|0x|0X|f|z|p| |\t|\x0B|\0|inf|nan|_|é";
        vec![mix(rng, pieces, 5), rng.i32(0..39).to_string().into_bytes()]
    });
}

fn small_number(rng: &mut Rng) -> Vec<u8> {
    rng.i32(-4..8).to_string().into_bytes()
}

#[test]
fn patterns_match_as_in_lua() {
    let body = "local s, p, r, n = unpack(ARGV)
        local all = ''
        local is_ok = pcall(function() for a, b in s:gmatch(p) do all = all .. show(a, b) end end)
        return show(is_ok, all, s:find(p, n, true)) .. show(pcall(s.find, s, p, n)) .. show(pcall(s.match, s, p))
          .. show(pcall(s.gsub, s, p, r)) .. show(pcall(s.gsub, s, p, show, n))
          .. show(pcall(s.gsub, s, p, {a = 1, b = false, ab = true}))";
    compare_with_lua(body, 3000, |rng| {
        let pieces = [
            "a|b|.|.*|a*|.-|b?|%a+|(.)|(a*)|(.-)|((.)b?)|()|%1|[^a]|[a-b]*|%b()|%f[%w]|$",
            "a|.|*|+|-|?|(|)|[|]|^|$|%|%2|%0|%b|%f|%s|%S|%p|%c|%d|%l|%u|%x|%z|\0",
            "[|[^|]|]|a|-|%|%a|1-%",
        ][rng.usize(..3)];
        let subject = mix(rng, "a|a|a|b|b|ab|(|)|A|1| |\x0B|\0|]|-|%|é", 8);
        vec![subject, mix(rng, pieces, 5), mix(rng, "x|%0|%1|%2|%", 3), small_number(rng)]
    });
}

#[test]
fn strings_and_numbers_are_formatted_as_in_lua() {
    let body = "local f, s, x, i, j = unpack(ARGV)
        return show(pcall(s.format, f, i * 1.5, s)) .. table.concat({x + 0}) .. s:rep(i) .. show(s:byte(i, j))
          .. show(pcall(s.char, i, j * 50)) .. show(math.min(i, j, x), math.max(i, j, x), s:byte(i))
          .. s:upper():reverse() .. s:lower()";
    compare_with_lua(body, 1500, |rng| {
        let number = format!("{}e{}", rng.i64(..) >> rng.u32(..64), rng.i32(-25..6)).into_bytes();
        let template = mix(rng, "%|%|%s|%d|%5.2f|%q|%g|%c|-|0|12|.|s|d|z", 5);
        vec![template, mix(rng, "1|a|B|é|\0|\"", 5), number, small_number(rng), small_number(rng)]
    });
}

#[test]
fn table_functions_match_lua() {
    let body = "local t, i, j = {ARGV[1]:byte(1, -1)}, ARGV[2], ARGV[3]
        table.sort(t, i < j and function(a, b) return a > b end or nil)
        return show(pcall(table.concat, t, '-', i, j)) .. show(unpack(t, i, j)) .. show(table.remove(t, j))
          .. show(table.foreachi(t, show)) .. show(table.insert(t, i, 'x')) .. show(t, table.maxn(t))";
    compare_with_lua(body, 500, |rng| vec![mix(rng, "a|b|c|d", 7), small_number(rng), small_number(rng)]);
}

/// Runs Lua code with assertions once for each seed of `math.random`.
fn holds(body: &str) {
    let script = format!(
        "{SHOW} local random = math.random
        local function bytes(most) local s = '' for i = 1, random(0, most) do s = s .. s.char(random(0, 255)) end return s end
        local function value(depth)
          local kind = random(depth > 2 and 4 or 6)
          if kind == 1 then return bytes(4):rep(random(9) ^ 2) elseif kind == 2 then return random(2) == 1
          elseif kind == 3 then return random(-1, 1) * 2 ^ random(0, 40) + random(-1, 1)
          elseif kind == 4 then return random(-1e6, 1e6) / 1000 end
          local t = {{}}
          for i = 1, random(0, depth == 0 and 18 or 3) do t[kind == 5 and i or bytes(3)] = value(depth + 1) end
          return t
        end
        local function damage(s) local at = random(0, #s) return s:sub(1, at) .. bytes(2) .. s:sub(at + random(3)) end
        local function survives(...)
          local is_ok, problem = pcall(function(f, ...) f(...) end, ...)
          assert(is_ok or type(problem) == 'string')
        end
        {body} return 1"
    );

    let mut harness = Harness::new(LARGE);
    for seed in 0..300 {
        harness.seed = seed;
        assert_eq!(harness.show(&script), ":1", "seed {seed}");
    }
}

#[test]
fn json_round_trips() {
    holds(
        "local v = value(0) local json = cjson.encode({v})
        assert(show(cjson.decode(json)[1]) == show(v), json)
        assert(not pcall(cjson.decode, json:sub(1, random(#json) - 1)))
        for i = 1, 5 do survives(cjson.decode, damage(json)) end",
    );
}

#[test]
fn message_pack_round_trips() {
    holds(
        "local v = value(0) local packed = cmsgpack.pack({v})
        assert(show(cmsgpack.unpack(packed)[1]) == show(v))
        assert(not pcall(cmsgpack.unpack, packed:sub(1, random(#packed - 1))))
        for i = 1, 5 do survives(cmsgpack.unpack, damage(packed)) survives(cmsgpack.unpack, bytes(9)) end",
    );
}

#[test]
fn struct_pack_round_trips() {
    holds(
        "local fields = {{'b', -random(128)}, {'xH', random(65535)}, {'i3', -random(2^23)}, {'I', 2^32 - random(9)},
          {'l', -2^random(63)}, {'f', random(99) / 4}, {'d', random()}, {'s', 'text'}, {'c2', 'ab'}, {'I9', 2^63}}
        local format, values = '', {}
        for i = 1, random(6) do
          local field = fields[random(#fields)]
          format, values[i] = format .. ({'', '<', '>', '!', '!2'})[random(5)] .. field[1], field[2]
        end
        local record = struct.pack(format, unpack(values))
        assert(show(struct.unpack(format, record)) == show(unpack(values)) .. show(#record + 1), format)
        assert(format:find('s') or struct.size(format) == #record)
        assert(not pcall(struct.unpack, format, record:sub(1, -2)))
        for i = 1, 5 do
          survives(struct.pack, damage(format), unpack(values))
          survives(struct.unpack, damage(format .. 'c0'), damage(record), random(-1, 3))
        end",
    );
}

#[test]
fn every_function_survives_odd_arguments() {
    let script = "local functions = {}
        for _, library in ipairs({_G, string, table, math, coroutine, bit, struct, cjson, cmsgpack, redis}) do
          for _, f in pairs(library) do if type(f) == 'function' then functions[#functions + 1] = f end end
        end
        local odd = {0, 1, -1, 2^31, -2^31, 2^63, 1 / 0, 0 / 0, '', 'a', '%', 'i0', {}, {1, 'a'}, redis, cjson.null, type, true}
        local function any() return odd[math.random(#odd + 1)] end
        for i = 1, 40 do
          local f = functions[math.random(#functions)]
          local is_ok, problem = pcall(f, select(math.random(4), any(), any(), any(), any()))
          assert(is_ok or f == error or type(problem) == 'string')
        end
        return 1";

    let mut harness = Harness::new(LARGE);
    // `table.insert` loops for a very long time if the position is far below 1, so shorten the deadline.
    harness.time = std::time::Duration::from_millis(200);
    for seed in 0..200 {
        harness.seed = seed;
        let reply = harness.show(script);
        assert!([":1", "Time", "Memory"].contains(&reply.as_str()), "seed {seed}: {reply}");
    }
}
