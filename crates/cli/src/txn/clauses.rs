//! Parses `--if`, `--then` and `--else` into a transaction.
//!
//! Each word is a separate argument, so keys and values with spaces need only the shell's own quoting.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use kvorum_client::{Compare, Operation, Range, Relation, Target, Txn};

use crate::args::bytes;

const COMPARE_SYNTAX: &str = "write `--if KEY exists`, `--if KEY absent` or `--if KEY \
                            value|version|create_revision|mod_revision|lease RELATION OPERAND`";
const OPERATION_SYNTAX: &str = "write `put KEY VALUE`, `del KEY` or `get KEY`";

/// The transaction built from the clauses.
#[derive(Debug, Clone, Default)]
pub(crate) struct Clauses {
    pub(crate) txn: Txn,
}

impl Args for Clauses {
    fn augment_args(command: Command) -> Command {
        let clause =
            |name: &'static str, value_names: [&'static str; 2], max_words: usize, help: &'static str| {
                Arg::new(name)
                    .long(name)
                    .action(ArgAction::Append)
                    .num_args(2..=max_words)
                    .value_names(value_names)
                    .value_parser(clap::value_parser!(OsString))
                    .allow_negative_numbers(true)
                    .help(help)
            };
        command
            .arg(clause("if", ["KEY", "CONDITION"], 4, "A condition on a key"))
            .arg(clause("then", ["OPERATION", "ARG"], 3, "An operation to run if all conditions are true"))
            .arg(clause("else", ["OPERATION", "ARG"], 3, "An operation to run if any condition is false"))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Clauses {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let invalid = |error: String| clap::Error::raw(ErrorKind::ValueValidation, format!("{error}\n"));
        let mut txn = Txn::new();
        for words in occurrences(matches, "if") {
            txn = txn.when(compare(&words).map_err(invalid)?);
        }
        for words in occurrences(matches, "then") {
            txn = txn.then(operation(&words).map_err(invalid)?);
        }
        for words in occurrences(matches, "else") {
            txn = txn.otherwise(operation(&words).map_err(invalid)?);
        }
        Ok(Self { txn })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn occurrences(matches: &ArgMatches, name: &str) -> Vec<Vec<OsString>> {
    let all = matches.get_occurrences::<OsString>(name);
    all.into_iter().flatten().map(|words| words.cloned().collect()).collect()
}

fn compare(words: &[OsString]) -> Result<Compare, String> {
    let invalid = || syntax_error(COMPARE_SYNTAX, words);
    match words {
        [key, keyword] if keyword == "exists" => Ok(Compare::exists(bytes(key.clone()))),
        [key, keyword] if keyword == "absent" => Ok(Compare::absent(bytes(key.clone()))),
        [key, target, relation, operand] => {
            let relation = match relation.to_str() {
                Some("=" | "==" | "eq") => Relation::Equal,
                Some("!=" | "ne") => Relation::NotEqual,
                Some(">" | "gt") => Relation::Greater,
                Some("<" | "lt") => Relation::Less,
                _ => {
                    return Err(format!(
                        "`{}` is not a relation; write =, !=, > or <, or eq, ne, gt, lt",
                        relation.display()
                    ));
                }
            };

            // Every target except the value is compared with a number.
            let number = || {
                let number = operand.to_str().and_then(|text| text.parse().ok());
                number.ok_or_else(|| {
                    format!(
                        "`{}` must be compared with a number, not `{}`",
                        target.display(),
                        operand.display()
                    )
                })
            };
            let target = match target.to_str() {
                Some("value") => Target::Value(bytes(operand.clone())),
                Some("version") => Target::Version(number()?),
                Some("create_revision") => Target::CreateRevision(number()?),
                Some("mod_revision") => Target::ModRevision(number()?),
                Some("lease") => Target::Lease(number()?),
                _ => return Err(invalid()),
            };
            Ok(Compare::new(bytes(key.clone()), relation, target))
        }
        _ => Err(invalid()),
    }
}

fn operation(words: &[OsString]) -> Result<Operation, String> {
    match words {
        [keyword, key, value] if keyword == "put" => {
            Ok(Operation::put(bytes(key.clone()), bytes(value.clone())))
        }
        [keyword, key] if keyword == "del" => Ok(Operation::delete(Range::Key(bytes(key.clone())))),
        [keyword, key] if keyword == "get" => Ok(Operation::get(Range::Key(bytes(key.clone())))),
        _ => Err(syntax_error(OPERATION_SYNTAX, words)),
    }
}

fn syntax_error(syntax: &str, words: &[OsString]) -> String {
    let words: Vec<_> = words.iter().map(|word| word.to_string_lossy()).collect();
    format!("{syntax}, not `{}`", words.join(" "))
}
