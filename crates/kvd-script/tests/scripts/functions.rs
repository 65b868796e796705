//! Tests that function libraries keep the limits of scripts.

use std::time::{Duration, Instant};

use kvd_script::Failure;

use crate::rig::{Harness, LARGE, SMALL, bulk};

fn library(body: &str) -> String {
    format!("#!lua name=l\nlocal kept = {{}} redis.register_function('f', function(keys, arguments) {body} end)")
}

#[test]
fn inputs_are_arguments_and_count_towards_the_memory() {
    let mut harness = Harness::new(SMALL);
    let source = library("return keys[1] .. #arguments");

    assert_eq!(harness.call(&source, &[&b"x"[..]; 1_000]), Ok(bulk(b"key1000")));
    assert_eq!(harness.call(&source, &[&vec![0; SMALL]]), Err(Failure::Memory));
    assert_eq!(harness.call(&source, &[]), Ok(bulk(b"key0")));
}

#[test]
fn variables_last_until_a_call_is_interrupted() {
    let mut harness = Harness::new(SMALL);
    let source = library("kept[#kept + 1] = true redis.call(arguments[1]) return #kept");

    assert_eq!(harness.call(&source, &[b"ping"]).unwrap(), b":1\r\n");
    assert_eq!(harness.call(&source, &[b"ping"]).unwrap(), b":2\r\n");
    assert_eq!(harness.call(&source, &[b"halt"]), Err(Failure::Halted));
    assert_eq!(harness.call(&source, &[b"ping"]).unwrap(), b":1\r\n");
}

#[test]
fn growing_variables_and_old_libraries_never_exhaust_the_memory() {
    let mut harness = Harness::new(SMALL);
    for round in 0..400 {
        let source = library(&format!("kept[#kept + 1] = ('x'):rep(10000) .. #kept return 1 --[[{}]]", round / 100));
        assert_eq!(harness.call(&source, &[]).unwrap(), b":1\r\n");
    }
}

#[test]
fn loading_is_limited_in_time_and_memory() {
    let mut harness = Harness::new(SMALL);
    let mut inspect = |code: &str, time: Duration| {
        harness.interpreter.inspect(format!("#!lua name=l\n{code}").as_bytes(), Instant::now() + time)
    };
    let many = "local text = ('x'):rep(10000)
        for i = 1, 1e9 do redis.register_function{function_name = 'f' .. i, description = text, callback = redis.log} end";

    assert_eq!(inspect("while true do end", Duration::from_millis(10)), Err(Failure::Time));
    assert_eq!(inspect(many, Duration::from_secs(600)), Err(Failure::Memory));
}

#[test]
fn an_interrupted_call_loads_the_library_again_only_if_it_has_changed_a_variable() {
    let variables = "local number, text, nested, other = 1, 'a', {list = {1, 2}, [{}] = true}, redis.log
        local function change() number = 2 end
        redis.log(0, 'loading')";
    for (body, is_changed) in [
        ("", false),
        ("local copy = {number, text, nested.list, other, change}", false),
        ("number = 1.5", true),
        ("change()", true),
        ("text = 'b'", true),
        ("other = nil", true),
        ("other = function() end", true),
        ("other = coroutine.create(change)", true),
        ("nested.list[2] = 3", true),
        ("table.insert(nested.list, 3)", true),
        ("nested.list = nil", true),
        ("setmetatable(nested.list, {})", true),
        ("for key, value in pairs(nested) do if value == true then key.x = 1 end end", true),
        ("for i = 1, 10000 do nested[i] = {} end", true),
    ] {
        let function = format!("function(_, arguments) {body} redis.call(arguments[1]) end");
        let source = format!("#!lua name=l\n{variables} redis.register_function('f', {function})");
        let mut harness = Harness::new(LARGE);
        assert_eq!(harness.call(&source, &[b"halt"]), Err(Failure::Halted), "{body}");

        harness.call(&source, &[b"ping"]).unwrap();
        assert_eq!(harness.host.borrow().seen.contains(&"log 0 loading".to_owned()), is_changed, "{body}");
    }
}

#[test]
fn a_filled_cache_survives_an_interrupted_call() {
    let mut harness = Harness::new(SMALL);
    let source = library("kept[1] = kept[1] or arguments[2] redis.call(arguments[1]) return kept[1]");

    assert_eq!(harness.call(&source, &[b"ping", b"first"]), Ok(bulk(b"first")));
    assert_eq!(harness.call(&source, &[b"halt", b"second"]), Err(Failure::Halted));
    assert_eq!(harness.call(&source, &[b"ping", b"third"]), Ok(bulk(b"first")));
}

#[test]
fn only_a_private_cjson_instance_keeps_its_settings() {
    let mut harness = Harness::new(SMALL);
    let source = library(
        "if not kept.json then
            kept.json = cjson.new()
            kept.json.encode_number_precision(4)
            cjson.encode_number_precision(2)
        end
        return kept.json.encode(1.23456) .. ' ' .. cjson.encode(1.23456)",
    );

    assert_eq!(harness.call(&source, &[]), Ok(bulk(b"1.235 1.2")));
    assert_eq!(harness.call(&source, &[]), Ok(bulk(b"1.235 1.23456")));
}

#[test]
fn an_interrupted_call_leaves_no_changed_cjson_setting() {
    let mut harness = Harness::new(SMALL);
    let source = library(
        "kept.json = kept.json or cjson.new()
        local text = kept.json.encode(1.23456)
        kept.json.encode_number_precision(2)
        redis.call(arguments[1])
        kept.json.encode_number_precision(14)
        return text",
    );

    assert_eq!(harness.call(&source, &[b"ping"]), Ok(bulk(b"1.23456")));
    assert_eq!(harness.call(&source, &[b"halt"]), Err(Failure::Halted));
    assert_eq!(harness.call(&source, &[b"ping"]), Ok(bulk(b"1.23456")));
}
