//! Converts the users of Redis or Valkey to tokens. Both store an unsalted SHA-256 hash, so passwords keep working.
//!
//! | Module | Purpose |
//! |---|---|
//! | `lines` | finding the users in redis.conf, an ACL file or the output of ACL LIST |
//! | `user` | applying a user's rules on passwords and selectors |
//! | `permissions` | applying rules on keys, channels and databases |
//! | `commands` | applying rules on commands |
//!
//! Errors and notes never quote input that may be a password. They give its line number instead.

mod commands;
mod lines;
mod permissions;
mod user;

use std::collections::{HashMap, HashSet};

use anyhow::{Context as _, bail, ensure};
use kvd_types::Grant;

use self::lines::{Definitions, UserLine};
use self::user::{User, rename_rule};
use super::file::check_name;
use super::secret::hash_secret;
use super::{REDIS_DEFAULT, Token};

/// The Redis user that `requirepass` defines, and that AUTH without a name selects.
const DEFAULT_USER: &str = "default";

/// The maximum number of problems that one error lists.
const PROBLEMS_MAX: usize = 20;

const NO_ADMIN: &str = "\
    the new token is not an admin, because an admin could run the commands that rename-command hides; for administration, run \
    `kvd token create NAME --admin`";

const BOTH_FLUSHES: &str = "\
    . For a token that cannot clear a database, exclude both commands: add `-flushall -flushdb` to the user, or \
    `rename-command FLUSHALL \"\"` and `rename-command FLUSHDB \"\"` to the file";

const UNSEEN_RENAMES: &str = "\
    warning: a list of users does not show the commands that rename-command disables, such as FLUSHALL, so these tokens may \
    run them. `kvcli mirror check` lists such commands. If there are any, revoke the tokens, append the rename-command lines \
    to the list, and import it again";

/// The tokens for the users in a file.
#[derive(Debug, Default)]
pub struct Conversion {
    pub tokens: Vec<Token>,
    /// The names of the tokens that were not created because their users cannot log in to Redis.
    pub disabled: Vec<String>,
    /// Messages about the ways in which the tokens differ from the users.
    pub notes: Vec<String>,
}

/// Converts the users in a file. Fails if any user has no equivalent token, unless `widened` names the user and a token with
/// more permissions exists.
pub fn convert(file: &[u8], widened: &[String]) -> anyhow::Result<Conversion> {
    let definitions = lines::parse(file)?;
    ensure!(
        !definitions.users.is_empty(),
        "found no requirepass or user line; expected redis.conf, an ACL file or the output of ACL LIST"
    );

    let widened: HashSet<&str> = widened.iter().map(|name| token_name(name)).collect();
    for name in &widened {
        let is_named = |line: &UserLine| str::from_utf8(&line.name).is_ok_and(|user| token_name(user) == *name);
        ensure!(definitions.users.iter().any(is_named), "--widen names the user {name}, who is not in the file");
    }

    let mut conversion = Conversion::default();
    let mut problems = Vec::new();
    for line in &definitions.users {
        if let Err(problem) = conversion.add(line, &definitions, &widened) {
            problems.push(format!("line {}: {problem:#}", line.number));
        }
    }
    problems.extend(shared_passwords(&conversion.tokens));

    if problems.len() > PROBLEMS_MAX {
        let omitted = problems.len() - PROBLEMS_MAX;
        problems.truncate(PROBLEMS_MAX);
        problems.push(format!("and {omitted} more"));
    }
    ensure!(problems.is_empty(), "some users cannot be converted:\n  {}", problems.join("\n  "));
    ensure!(!conversion.tokens.is_empty(), "every user in the file is off or has no password");

    if definitions.ignores_requirepass {
        conversion.notes.push("ignored requirepass, as Redis does when the file defines the user default".to_owned());
    }
    if definitions.has_only_users && conversion.tokens.iter().any(|token| token.grant.reads_any()) {
        conversion.notes.push(UNSEEN_RENAMES.to_owned());
    }
    Ok(conversion)
}

impl Conversion {
    fn add(&mut self, line: &UserLine, definitions: &Definitions, widened: &HashSet<&str>) -> anyhow::Result<()> {
        let user_name = str::from_utf8(&line.name).ok().filter(|name| check_name(token_name(name)).is_ok());
        let shown_name = user_name.map_or("the user".to_owned(), |name| format!("user {name}"));
        let mut user = User::parse(&line.rules).with_context(|| shown_name.clone())?;

        if !user.can_log_in() {
            self.notes.push(format!("skipped {shown_name} in line {}, who is off or has no password", line.number));
            self.disabled.extend(user_name.map(|name| token_name(name).to_owned()));
            return Ok(());
        }

        let Some(user_name) = user_name.filter(|name| *name != REDIS_DEFAULT) else {
            bail!(
                "the user's name must have up to 64 letters, digits, dots, underscores and dashes, and must not be \
                 {REDIS_DEFAULT}; rename the user in the file and in its clients"
            );
        };
        ensure!(
            !user.accepts_any_password && !user.passwords.contains(&hash_secret(b"")),
            "user {user_name} has the rule nopass or an empty password, but every token needs a secret; give the user a \
             password, or remove the line"
        );
        let [hash] = Vec::from_iter(&user.passwords)[..] else {
            bail!(
                "user {user_name} has several passwords, but a token has one; keep only the password that clients use"
            );
        };
        let hash = *hash;
        let name = token_name(user_name);

        let is_admin_in_acl = user.nearest_grant().0.is_admin;
        if definitions.has_all_channels_by_default {
            user.default_to_all_channels();
        }
        for command in &definitions.hidden_commands {
            user.hide(command);
        }
        let (mut grant, mut unsupported) = user.nearest_grant();

        // An admin token may run every command, so hidden commands take that status away. `--widen` keeps it, unless the
        // token could then clear a database that the user cannot.
        let mut remarks = Vec::new();
        if is_admin_in_acl && !grant.is_admin {
            if widened.contains(name) && !user.restrictions(&grant).no_clear {
                grant = Grant::all();
                unsupported.extend(definitions.hidden_commands.iter().map(|command| rename_rule(command)));
                unsupported.sort();
                unsupported.dedup();
            } else {
                remarks.push(NO_ADMIN.to_owned());
            }
        }
        remarks.extend(user.remarks(&grant));

        if !unsupported.is_empty() {
            let rules = unsupported.join("`, `");
            let names_flush = ["flushall", "flushdb"].iter().any(|command| rules.to_lowercase().contains(command));
            let advice = if names_flush && !user.restrictions(&grant).no_clear { BOTH_FLUSHES } else { "" };
            ensure!(
                widened.contains(name),
                "user {user_name}: a token cannot enforce `{rules}`; add `--widen {user_name}` to accept the nearest token, \
                 which permits more{advice}"
            );
            self.notes.push(format!("widened user {user_name}: the token {name} does not enforce `{rules}`"));
        }
        self.notes.extend(remarks.iter().map(|remark| format!("user {user_name}: {remark}")));

        permissions::simplify(&mut grant);
        let restrictions = user.restrictions(&grant);
        let token = Token::restricted(name.to_owned(), hash, grant, restrictions, None);
        self.tokens.push(Token { is_imported: true, needs_password: true, ..token });
        Ok(())
    }
}

fn token_name(user_name: &str) -> &str {
    if user_name == DEFAULT_USER { REDIS_DEFAULT } else { user_name }
}

/// Returns a problem for each token that has the same password as an earlier token.
fn shared_passwords(tokens: &[Token]) -> Vec<String> {
    let mut names_by_hash = HashMap::new();
    let mut problems = Vec::new();
    for token in tokens {
        if let Some(other) = names_by_hash.insert(token.hash, &token.name) {
            let name = &token.name;
            problems.push(format!(
                "{other} and {name} have the same password, but each token needs its own; change one password, or remove \
                 one user"
            ));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::super::file::{parse_tokens, to_text};
    use super::*;

    const FILES: [&str; 3] = [
        "port 1\nrequirepass \"s3cret\\x21 s3cret\"\nuser a on '>s3cret1' ~a:* %R~b\\** &c +@read +@write db=1,2\n",
        "user a on >s3cret1 ~a? -@all +get (%W~b* +set)\nuser b off >s3cret2 <s3cret2\nuser c reset on >s3cret3 ~* +@all\n",
        " 9) \"user a on >s3cret1 ~\\xc3\\xa9* +@all -@dangerous\"\n10) \"user b on >s3cret2 %RW~b* +@read\"\n",
    ];

    #[test]
    fn damaged_files_give_valid_tokens_or_an_error_without_passwords() {
        const INSERTED: &[u8] = b" \t\r\n\"'\\()<>#!~%*+-@=x0\0\xff";
        let mut random = fastrand::Rng::with_seed(1);
        let mut converted = 0;

        for _ in 0..kvd_testkit::scaled(50_000) {
            let mut file = FILES[random.usize(..FILES.len())].as_bytes().to_vec();
            let at = random.usize(..file.len());
            let byte = INSERTED[random.usize(..INSERTED.len())];
            match random.u8(..4) {
                0 => file.truncate(at),
                1 => file.insert(at, byte),
                2 => file[at] = byte,
                _ => drop(file.drain(at..file.len().min(at + random.usize(1..4)))),
            }

            let messages = match convert(&file, &["a".to_owned()]) {
                Ok(Conversion { mut tokens, notes, .. }) => {
                    converted += 1;
                    tokens.sort_by(|left, right| left.name.cmp(&right.name));
                    let parsed = parse_tokens(&to_text(&tokens)).unwrap();
                    assert!(parsed.iter().map(|token| token.hash).eq(tokens.iter().map(|token| token.hash)));
                    notes.join("\n")
                }
                Err(error) => format!("{error:#}"),
            };

            // Damage that turns a password into a user name or a rule of another kind cannot be recognized.
            let has_intact_passwords = file.windows(3).filter(|bytes| bytes == b"s3c").count()
                == file.windows(4).filter(|bytes| bytes.ends_with(b"s3c") && b"<>\" ".contains(&bytes[0])).count();
            assert!(!has_intact_passwords || !messages.contains("s3cret"), "{}: {messages}", file.escape_ascii());
        }
        assert!(converted > 0);
    }
}
