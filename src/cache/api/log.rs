//! The calls on which message history is built.

use std::any::Any;
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::Cache;
use crate::cache::CacheError;
use crate::cache::operation::WriteCommand;
use crate::cache::operation::log::LogCommand;

impl Cache {
    /// Runs a command on a log, and decodes its result.
    ///
    /// After [`CacheError::Busy`] an append may have been applied, because a congested link drops the result.
    pub(crate) async fn call_log<T: DeserializeOwned>(
        &self,
        command: LogCommand,
        deadline: Duration,
    ) -> Result<T, CacheError> {
        self.until_deadline(deadline)?.require_new_format("history").await?;
        let (cache, partition) = (self.until_deadline(deadline)?, command.partition(self.config()));
        let reply = cache.call(partition, WriteCommand::Log(Box::new(command))).await?;
        LogCommand::result(&reply.outcome).ok_or_else(|| self.unexpected_response())
    }

    /// Returns the state that a higher layer shares among its handles of this cache, or else `new`, which
    /// becomes that state while it lives.
    pub(crate) fn attach<T: Any + Send + Sync>(&self, new: &Arc<T>) -> Arc<T> {
        let mut attached = self.hosted.attached.lock();
        let existing = attached.as_ref().and_then(Weak::upgrade).and_then(|it| it.downcast().ok());
        existing.unwrap_or_else(|| {
            *attached = Some(Arc::downgrade(new) as Weak<dyn Any + Send + Sync>);
            new.clone()
        })
    }
}
