//! Tests the Lua sandbox. Clients share an interpreter, so a script must not access anything outside it or leave any
//! state behind.

use kvd_script::Failure;

use crate::rig::{Harness, SMALL};

#[test]
fn dangerous_globals_do_not_exist() {
    let mut harness = Harness::new(SMALL);
    for name in
        "io require package module debug load loadstring loadfile dofile print setfenv getfenv newproxy".split(' ')
    {
        assert!(harness.show(&format!("return {name}")).contains("nonexistent global variable"), "{name}");
    }
}

#[test]
fn bytecode_is_not_loaded() {
    let lua = mlua::Lua::new();
    let bytecode = lua.load("return 1").into_function().unwrap().dump(false);
    assert!(
        matches!(Harness::new(SMALL).run(bytecode, &[]), Err(Failure::Error(text)) if text.contains("unexpected symbol"))
    );
}

#[test]
fn no_shared_table_can_be_changed() {
    let script = "local seen, count = {[KEYS] = true, [ARGV] = true}, 0
        local function try(t)
          if type(t) ~= 'table' or seen[t] then return end
          seen[t], count = true, count + 1
          assert(not pcall(function() t.x = 1 end) and not pcall(function() t[next(t)] = nil end))
          assert(not pcall(rawset, t, 1, 1) and not pcall(table.insert, t, 1) and not pcall(setmetatable, t, nil))
          try(getmetatable(t)) try((select(2, pairs(t))))
          for key, value in pairs(t) do try(value) try(rawget(t, key)) try(getmetatable(value)) end
        end
        try(_G) return count";
    assert_eq!(Harness::new(SMALL).show(script), ":12");
}

#[test]
fn settings_last_for_one_run() {
    let mut harness = Harness::new(SMALL);
    let probe = "return {cjson.encode(1 / 3), false, math.random(1e9), KEYS[1], ARGV.x}";
    let before = harness.show(probe);

    let change = "cjson.encode_number_precision(2) redis.setresp(3) math.randomseed(7) KEYS[1] = 1 ARGV.x = 1";
    assert_eq!(harness.show(&format!("{change} return cjson.encode(1 / 3)")), "$4 0.33");
    assert_eq!(harness.show(probe), before);

    harness.seed += 1;
    assert_ne!(harness.show(probe), before);
}
