//! Compares a member's tokens.toml with the cluster's tokens. A running cluster works with a
//! stale file, but a cluster restored from that file would have the wrong tokens. The server only warns about a stale
//! file, because it often lacks permission to write it.

use std::collections::BTreeMap;
use std::path::Path;

use kvd_files::quoted;

use super::Token;
use super::file::read_tokens;

/// Returns a warning if the file does not contain exactly the cluster's tokens.
pub fn stale_file_warning<'t>(path: &Path, cluster: impl IntoIterator<Item = &'t Token>) -> Option<String> {
    let found = match read_tokens(path) {
        Ok(file) => differences(&file, cluster)?,
        Err(error) => format!("{error:#}"),
    };
    Some(format!("{} differs from the cluster's tokens ({found}). {}", path.display(), stale_file_advice(path)))
}

pub fn stale_file_advice(path: &Path) -> String {
    format!(
        "A cluster restored from this file would have the wrong tokens. Update it with `kvd token export -f {}`, as a user \
         who can write it",
        quoted(path)
    )
}

/// Describes the differences by token name. Returns `None` if there are none.
fn differences<'t>(file: &[Token], cluster: impl IntoIterator<Item = &'t Token>) -> Option<String> {
    let mut cluster: BTreeMap<_, _> = cluster.into_iter().map(|token| (&token.name, token)).collect();
    let mut found = Vec::new();
    for token in file {
        match cluster.remove(&token.name) {
            None => found.push(format!("{} is only in the file", token.name)),
            Some(current) if current != token => found.push(format!("{} has changed", token.name)),
            Some(_) => {}
        }
    }
    found.extend(cluster.keys().map(|name| format!("{name} is missing from the file")));
    (!found.is_empty()).then(|| found.join(", "))
}

#[cfg(test)]
mod tests {
    use kvd_types::Grant;

    use super::*;

    #[test]
    fn the_suggested_command_quotes_its_path() {
        assert!(
            stale_file_advice(Path::new("/my $etc/tokens.toml"))
                .contains("`kvd token export -f '/my $etc/tokens.toml'`")
        );
    }

    #[test]
    fn differences_name_revoked_replaced_and_new_tokens() {
        let token = |name: &str, hash| Token::new(name.to_owned(), [hash; 32], Grant::all(), None);
        let file = [token("kept", 1), token("replaced", 2), token("revoked", 3)];
        assert_eq!(differences(&file, file.iter().rev()), None);
        assert_eq!(
            differences(&file, &[token("kept", 1), token("new", 4), token("replaced", 5)]).unwrap(),
            "replaced has changed, revoked is only in the file, new is missing from the file"
        );
    }
}
