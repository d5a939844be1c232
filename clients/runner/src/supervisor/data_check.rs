//! Runs the [data guard](data_guard), which keeps a task from starting on files that a rival task writes to.
//!
//! Looking at the host takes time, during which other tasks start and stop. So the inspection only collects findings.
//! The decision uses the tasks as they are when the findings arrive, and the task begins its start in the same step.

use std::{borrow::Cow, time::Duration};

use model::{EndpointId, api::Assignment, reasons::TaskReason};

use super::{Supervisor, slot::TaskSlot};
use crate::{
    data::TaskFiles,
    data_guard::{self, Conflict, Inspection, Questions, Stage, Writer},
    docker::DockerError,
    messages::{SupervisorMessage, send},
    task::{DataWait, TaskEvent, TaskOrder},
    unnamed_volumes::with_kept_volumes,
};

/// After so long without Docker, another node should take a container. A start waits just as long.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(60);

impl TaskSlot {
    /// The task that may have processes, the one that the slot starts next, and that of a held update.
    fn writers(&self) -> impl Iterator<Item = Writer<'_>> {
        let assigned = self.task.assigned().map(|order| &order.task);

        // Docker may have started an adopted container although its state machine has not reached `Starting` yet.
        let is_active = self.task.may_have_processes() || self.container.is_some();
        let active = match self.task.current() {
            Some(order) if is_active => {
                let is_assigned = assigned.is_some_and(|next| next.identity == order.task.identity);
                let stage = if !is_assigned {
                    Stage::Unassigned
                } else if self.task.is_outdated() {
                    Stage::Replaced
                } else {
                    Stage::Active
                };
                Some((&order.task, stage))
            }
            _ => None,
        };

        let upcoming = assigned.map(|task| (task, Stage::Upcoming));
        let accepted = active.into_iter().chain(upcoming).map(|(task, stage)| Writer {
            task,
            stage,
            is_incumbent: self.data_check.is_incumbent,
            last_started: self.order.as_ref().map(|order| &order.task),
            container: self.container.as_ref().map(|container| container.record.name.as_str()),
        });
        accepted.chain(self.task.held_order().map(|order| Writer::of_held_update(&order.task)))
    }
}

impl Supervisor {
    /// Answers a task's `CheckFiles`.
    pub(super) fn check_files(&mut self, id: EndpointId, order: Box<TaskOrder>) {
        // The previous netd-run has checked the start of an adopted container.
        let is_adopted = self
            .slots
            .get(&id)
            .is_some_and(|slot| slot.container.is_some() && slot.task.current() == Some(&*order));
        if is_adopted {
            return self.feed(&id, TaskEvent::FilesChecked(order, Ok(())));
        }

        let engine = self.engine.clone();
        let process_volumes = self.processes.volume_folder();
        let sender = self.sender.clone();
        netd_support::sync::spawn(async move {
            let files = TaskFiles {
                engine: &engine,
                process_volumes: &process_volumes,
                task: &order.task,
            };
            let result = files.check().await;
            tracing::debug!(task = %id, ?result, "checked the expected files");
            send(
                &sender,
                SupervisorMessage::Task(id, TaskEvent::FilesChecked(order, result)),
            )
            .await;
        });
    }

    /// Answers a task's `CheckData`. If `inspection` leaves questions open, this runs again with a new one.
    pub(super) fn check_data(&mut self, id: &EndpointId, inspection: Inspection) {
        let Some(slot) = self.slots.get(id).filter(|slot| slot.task.awaits_data()) else {
            return;
        };
        let Some(order) = slot.task.current() else {
            return;
        };

        // The previous netd-run has checked this start. Its container may be running, and needs a supervisor.
        if slot.container.is_some() {
            return self.allow_start(id);
        }

        if let Some((other, _)) = self.slots.iter().find(|(_, slot)| slot.has_unreadable_record) {
            let why = format!("waits until {other} is stopped, whose record is unreadable; try: netctl status");
            return self.delay_for_data(id, DataWait::new(why));
        }

        let task = with_kept_volumes(&order.task);
        let tasks = self.tasks_with_kept_volumes();
        let writers = self.writers_of(&tasks);

        let questions = data_guard::list_questions(&task, &writers);
        if !inspection.findings.cover(&questions) {
            return self.spawn_inspection(id, questions);
        }

        let last_started = slot.order.as_ref().map(|order| with_kept_volumes(&order.task));
        let candidate = Writer {
            task: &task,
            stage: Stage::Upcoming,
            is_incumbent: slot.data_check.is_incumbent,
            last_started: last_started.as_deref(),
            container: None,
        };
        let conflict = data_guard::find_conflict(&candidate, &writers, &inspection.findings);
        match (conflict, inspection.docker_error) {
            (None, None) => self.allow_start(id),
            (None, Some(error)) => self.wait_for_docker(id, &error),
            (Some(conflict), _) => self.wait_for_rival(id, &conflict),
        }
    }

    /// Lists the tasks of all writers. Unnamed volumes that netd keeps have names, by which other services can mount them.
    fn tasks_with_kept_volumes(&self) -> Vec<Cow<'_, Assignment>> {
        let writers = self.slots.values().flat_map(TaskSlot::writers);
        writers.map(|writer| with_kept_volumes(writer.task)).collect()
    }

    /// Lists all writers. `tasks` must come from [`Self::tasks_with_kept_volumes`].
    fn writers_of<'a>(&'a self, tasks: &'a [Cow<'a, Assignment>]) -> Vec<Writer<'a>> {
        let writers = self.slots.values().flat_map(TaskSlot::writers);
        writers
            .zip(tasks)
            .map(|(writer, task)| Writer { task, ..writer })
            .collect()
    }

    /// Gets `questions` answered in the background. The answers return to [`Self::check_data`].
    fn spawn_inspection(&self, id: &EndpointId, questions: Questions) {
        let id = id.clone();
        let engine = self.engine.clone();
        let netd = self.client.clone();
        let process_volumes = self.processes.volume_folder();
        let sender = self.sender.clone();
        netd_support::sync::spawn(async move {
            let inspection = data_guard::inspect(questions, &engine, &netd, &process_volumes).await;
            send(&sender, SupervisorMessage::DataInspected(id, Box::new(inspection))).await;
        });
    }

    /// Delays the start while another task has the data.
    fn wait_for_rival(&mut self, id: &EndpointId, conflict: &Conflict) {
        tracing::debug!(task = %id, "{id}: {conflict}");
        if let Some(slot) = self.slots.get_mut(id) {
            // Of two rivals, the *incumbent* starts first. A task that has had to yield loses that rank.
            if conflict.is_rival() {
                slot.data_check.is_incumbent = false;
            }
            slot.data_check.docker_failed_at = None;
        }

        let mut wait = DataWait::new(conflict.to_string());
        if matches!(conflict, Conflict::Pulling { .. }) {
            wait.reason = TaskReason::Pulling;
        }
        self.delay_for_data(id, wait);
    }

    /// Stores the details about data that change while a task runs. A restarted netd-run may have to start the task
    /// again from its record alone, and must then find the kept volumes.
    pub(super) fn record_data_details(&mut self, id: &EndpointId) {
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };
        let (Some(recorded), Some(current)) = (&mut slot.order, slot.task.current()) else {
            return;
        };

        let mut details = recorded.task.details.clone();
        details.keeps_unnamed_volumes = current.task.details.keeps_unnamed_volumes;
        details
            .unnamed_volumes
            .clone_from(&current.task.details.unnamed_volumes);
        details.data_writer.clone_from(&current.task.details.data_writer);
        details.expected_files.clone_from(&current.task.details.expected_files);
        details.records_origins = current.task.details.records_origins;
        if details != recorded.task.details {
            recorded.task.details = details;
            self.save_running(id);
        }
    }

    fn allow_start(&mut self, id: &EndpointId) {
        if let Some(slot) = self.slots.get_mut(id) {
            slot.data_check.is_incumbent = true;
            slot.data_check.docker_failed_at = None;
        }
        self.feed(id, TaskEvent::DataChecked(Ok(())));
    }

    /// Delays the start until Docker describes the volumes. Two with different names may be one directory, and
    /// only Docker knows.
    fn wait_for_docker(&mut self, id: &EndpointId, error: &DockerError) {
        let now = self.now();
        let Some(slot) = self.slots.get_mut(id) else {
            return;
        };

        let since = *slot.data_check.docker_failed_at.get_or_insert(now);
        let is_container = slot.task.current_run().is_some_and(|run| run.image.is_some());
        let move_away = is_container && now - since > DOCKER_TIMEOUT;

        let why = format!("cannot compare its data with that of other tasks: {error}; try: systemctl status docker");
        self.delay_for_data(
            id,
            DataWait {
                move_away,
                ..DataWait::new(why)
            },
        );
    }

    fn delay_for_data(&mut self, id: &EndpointId, wait: DataWait) {
        self.feed(id, TaskEvent::DataChecked(Err(wait)));
    }
}
