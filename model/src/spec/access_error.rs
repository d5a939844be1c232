//! The refusals of a service's devices, GPUs and privileges.

/// Why a flag or label of [`super::HostAccess`] is refused. Each variant has the text that was given.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    #[error("\"{text:.80}\" is not {expected}")]
    Unexpected { text: String, expected: &'static str },
    #[error("\"{0:.80}\" is not a size such as {examples}", examples = crate::units::SIZE_EXAMPLES)]
    NotASize(String),
    #[error("a task cannot join the namespace of {text:.80}, which may move to another node; use {expected}")]
    JoinsNamespace { text: String, expected: &'static str },
    #[error("\"{0:.80}\" is neither /dev/NAME[:/TARGET][:rwm] nor a CDI name, VENDOR/CLASS=NAME")]
    NotADevice(String),
    #[error("{0:.80} is outside /dev, where nodes look for devices; link it there, or use a bind mount for a file")]
    OutsideDev(String),
    #[error("a request for GPUs has a count or devices, not both")]
    CountAndDevices,
    #[error("CDI names belong in --device")]
    CdiDriver,
    #[error("\"{0:.80}\" is neither a GPU nor a capability")]
    NotAGpu(String),
    #[error("{0} is given twice; choose GPUs with device=0,1")]
    RepeatedKey(String),
}

impl AccessError {
    pub(super) fn unexpected(text: &str, expected: &'static str) -> AccessError {
        let text = text.to_owned();
        AccessError::Unexpected { text, expected }
    }
}
