//! Flags of `service create` and `update` for tasks that are containers. Without an image, tasks are
//! processes.

use clap::Args;
use model::{ApiError, Code, ServiceSpec, spec::RunSpec};

use super::task::{Pair, insert_pairs};

#[derive(Debug, Args)]
#[command(next_help_heading = "Containers")]
pub(super) struct ImageFlags {
    /// Image to run, e.g. nginx:1.27; the tasks are then containers of each node's Docker engine; "" runs processes.
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Replace the image's entry point; split into words as a shell would; "" removes it.
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Disable all health checks, including the image's; =false restores the image's.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", conflicts_with = "health")]
    no_healthcheck: Option<bool>,
    /// Label to set on the containers; may be repeated.
    #[arg(long, alias = "container-label-add", value_name = "NAME=VALUE")]
    container_label: Vec<Pair>,
    /// Label to remove from the containers; may be repeated.
    #[arg(long, value_name = "NAME")]
    container_label_rm: Vec<String>,
    /// Docker's logging driver, e.g. journald; drops the former options; "" restores the engine's.
    ///
    /// With the driver none or the option cache-disabled, `netctl service logs` shows no output.
    #[arg(long, value_name = "DRIVER")]
    log_driver: Option<String>,
    /// Option of the logging driver; may be repeated.
    #[arg(long, value_name = "NAME=VALUE")]
    log_opt: Vec<Pair>,
    /// Keep the standard input of the containers open.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    open_stdin: Option<bool>,
    /// Make the kernel prefer or spare the containers when memory runs out, -1000 to 1000.
    #[arg(long, allow_negative_numbers = true, value_name = "SCORE")]
    oom_score_adj: Option<i32>,
    /// Security option of Docker, e.g. seccomp=unconfined; may be repeated; replaces the former ones; "" removes all.
    ///
    /// The options are seccomp=, apparmor= and label=. Give a seccomp profile as its JSON text.
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<String>,
    /// Run the containers in their host's network namespace.
    ///
    /// The service then has no published ports and no other networks. Reach it by its host's address, not by its name.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    host_network: Option<bool>,
    /// Variable of the image that the containers do not get; may be repeated; replaces the former ones; "" removes all.
    #[arg(long, value_name = "NAME")]
    env_unset: Vec<String>,
    /// Docker's flag; Linux has only the default.
    #[arg(long = "isolation", hide = true, value_parser = ["default"])]
    _isolation: Option<String>,
}

impl ImageFlags {
    /// Writes the given flags into `spec`, and leaves its other values alone.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        let mut run = spec.run().clone();
        match self.image.as_deref() {
            Some("") => {
                run.image = None;
                run.entrypoint = None;
                run.registry_secret = None;
                run.container_labels.clear();
            }
            Some(image) => run.image = Some(image.to_owned()),
            None => {}
        }
        if run.image != spec.run().image {
            // They belong to the old image. netd fills them in again when it resolves the new one.
            spec.platforms.clear();
        }

        if !self.env_unset.is_empty() {
            spec.unset_env = self.env_unset.iter().filter(|name| !name.is_empty()).cloned().collect();
        }
        if let Some(line) = &self.entrypoint {
            let unclosed = || {
                let message = format!("--entrypoint {line:?} ends inside a quotation, or with a backslash");
                ApiError::new(Code::Invalid, message, "close the quotation")
            };
            run.entrypoint = Some(shlex::split(line.trim()).ok_or_else(unclosed)?);
        }

        if self.no_healthcheck == Some(true) {
            spec.health = None;
        }
        run.no_healthcheck = run.image.is_some() && self.no_healthcheck.unwrap_or(run.no_healthcheck);

        run.container_labels
            .retain(|name, _| !self.container_label_rm.contains(name));
        insert_pairs("--container-label", &self.container_label, &mut run.container_labels)?;
        self.apply_engine_settings(&mut run)?;

        // `run_mut` would add an empty section to a spec that has none.
        if run != *spec.run() {
            *spec.run_mut() = run;
        }
        Ok(())
    }

    fn apply_engine_settings(&self, run: &mut RunSpec) -> Result<(), ApiError> {
        if let Some(driver) = &self.log_driver {
            run.log_driver = Some(driver.clone()).filter(|driver| !driver.is_empty());
            run.log_options.clear();
        }
        if !self.security_opt.is_empty() {
            run.security_options = self
                .security_opt
                .iter()
                .filter(|option| !option.is_empty())
                .cloned()
                .collect();
        }
        run.open_stdin = self.open_stdin.unwrap_or(run.open_stdin);
        run.oom_score_adj = self.oom_score_adj.unwrap_or(run.oom_score_adj);
        run.host_network = self.host_network.unwrap_or(run.host_network);
        insert_pairs("--log-opt", &self.log_opt, &mut run.log_options)
    }
}
