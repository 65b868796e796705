//! Compares everything that a script can reach with what it can reach in Valkey.

use std::collections::BTreeSet;

use kvd_testkit::{RespConnection, RespReply, Server};

use super::deployments::{expect, open};
use super::every_command::Valkey;

/// Lua code that returns the path and the type of each value below the globals.
const ENUMERATE: &str = "local found = {}
    local function visit(table, path)
      for name, value in pairs(table) do
        found[#found + 1] = path .. name .. ':' .. type(value)
        if type(value) == 'table' and name ~= '_G' then visit(value, path .. name .. '.') end
      end
    end
    visit(_G, '')
    return found";

/// The names that kvd leaves out: Valkey's own error handlers, two texts about its implementation of MessagePack, and the
/// functions that load code or produce bytecode.
const ONLY_IN_VALKEY: [&str; 7] = [
    "__redis__err__handler:function",
    "__server__err__handler:function",
    "cmsgpack._COPYRIGHT:string",
    "cmsgpack._DESCRIPTION:string",
    "load:function",
    "loadstring:function",
    "string.dump:function",
];

fn names(client: &mut RespConnection, request: &[&str]) -> BTreeSet<String> {
    let reply = client.command(request);
    let RespReply::Array(names) = reply else { panic!("expected an array, found {reply}") };
    names.iter().map(|name| name.to_string().trim_matches('"').to_owned()).collect()
}

#[test]
#[ignore = "needs Valkey: make test-commands"]
fn lua_globals_agree_with_valkey() {
    let (_valkey, mut valkey) = Valkey::start();
    let server = Server::start();

    let expected = names(&mut valkey, &["EVAL", ENUMERATE, "0"]);
    let found = names(&mut open(&server), &["EVAL", ENUMERATE, "0"]);

    assert!(expected.contains("server.call:function"));
    assert_eq!(Vec::from_iter(expected.difference(&found)), ONLY_IN_VALKEY);
    assert_eq!(found.difference(&expected).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn scripts_can_use_the_names_of_valkey() {
    let server = Server::start();
    let mut client = open(&server);

    expect(&mut client, r#"EVAL "return server.call('INCR', KEYS[1])" 1 n"#, &["(integer) 1"]);
    expect(&mut client, r#"EVAL "return server == redis" 0"#, &["(integer) 1"]);
    expect(&mut client, r#"EVAL "return server.SERVER_NAME" 0"#, &["\"kvd\""]);
}
