//! The interface through which provisioning talks to the user. netctl implements it for its terminal.

use model::ApiError;

/// Shows progress to the user, and asks for passwords.
pub trait User {
    /// Shows a line of progress.
    fn progress(&mut self, line: &str);

    /// Asks for sudo's password on `host`. `is_retry` means that sudo has refused the previous one.
    fn sudo_password(&mut self, host: &str, is_retry: bool) -> Result<String, ApiError>;
}
