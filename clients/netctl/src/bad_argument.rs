//! The error of netctl's parsers of arguments. clap prints it after the name of the flag.

use std::fmt::Display;

use ipnet::IpNet;
use model::BadValue;
use netd_util::shell::Word;

/// A value on the command line that netctl refuses.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadArgument {
    /// `why` continues a sentence that begins with `text`, which may be only the wrong part of the value.
    #[error("{text:?} {why}")]
    Invalid { text: String, why: String },
    /// Like `Invalid`, with advice on what to type instead.
    #[error("{text:?} {why}; {advice}")]
    Correctable { text: String, why: String, advice: String },
    #[error("{0} is a subnet; name one address in it")]
    SubnetForAddress(IpNet),
    #[error("{text} has host bits set; use --allow-from {}", Word(network))]
    HostBits { text: String, network: IpNet },
    #[error("the name or address is missing; write web:80")]
    NoDestination,
    #[error("each reading asks every node; use 500ms or more")]
    ReadingsTooFrequent,
    #[error("retries={value} is not a number; {advice}")]
    Retries { value: String, advice: &'static str },
    #[error(transparent)]
    Model(#[from] BadValue),
}

impl BadArgument {
    pub(crate) fn new(text: &str, why: impl Display) -> Self {
        BadArgument::Invalid {
            text: text.to_owned(),
            why: why.to_string(),
        }
    }

    pub(crate) fn with_advice(text: &str, why: impl Display, advice: impl Display) -> Self {
        BadArgument::Correctable {
            text: text.to_owned(),
            why: why.to_string(),
            advice: advice.to_string(),
        }
    }
}
