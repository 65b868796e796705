//! Tests that the manual lists exactly the commands of the command table.

use std::collections::BTreeMap;

use kvd_redis::COMMANDS;

const TABLE_HEADER: &str = "| Group | Commands |\n|---|---|\n";

/// Returns one row of Markdown for each group of commands.
fn table_rows() -> String {
    let mut groups: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for spec in COMMANDS {
        let name = spec.name.replace('|', " ").to_uppercase();
        groups.entry(spec.group.name()).or_default().push(name);
    }

    let rows: Vec<String> =
        groups.iter().map(|(group, names)| format!("| `{group}` | {} |", names.join(", "))).collect();
    rows.join("\n")
}

/// Set `KVD_BLESS=1` to regenerate the table, which is the end of the page.
#[test]
fn the_manual_has_the_table_of_all_commands() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/redis-commands.md");
    let page = std::fs::read_to_string(path).unwrap();
    let (text, documented) = page.split_once(TABLE_HEADER).expect("the page contains the table of commands");
    let rows = table_rows();

    if std::env::var_os("KVD_BLESS").is_some() {
        std::fs::write(path, format!("{text}{TABLE_HEADER}{rows}\n")).unwrap();
    } else {
        assert_eq!(documented.trim_end(), rows);
    }
}
