//! The ordered queue of outputs that the components of the state machine produce.

use alloc::collections::VecDeque;

use crate::identity::NodeId;
use crate::message::{Message, MessageTransport};
use crate::output::{Output, PeerFault};

/// The outputs of the state machine that its caller has not collected yet.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    queue: VecDeque<Output>,
}

impl Outbox {
    pub(crate) fn push(&mut self, output: Output) {
        self.queue.push_back(output);
    }

    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        let lane = message.transport();
        self.push(Output::Send { to, frame: message.encode(), lane });
    }

    /// Sends a message reliably on the control stream, even if its kind normally uses datagrams.
    pub(crate) fn send_on_stream(&mut self, to: NodeId, message: Message) {
        self.push(Output::Send { to, frame: message.encode(), lane: MessageTransport::Stream });
    }

    pub(crate) fn report_misbehaviour(&mut self, peer: NodeId, why: PeerFault) {
        self.push(Output::Misbehaved { peer, why });
    }

    pub(crate) fn pop(&mut self) -> Option<Output> {
        self.queue.pop_front()
    }
}

#[cfg(test)]
impl Outbox {
    /// Drains the queue and returns the decoded messages. Other outputs are dropped.
    pub(crate) fn take_messages(&mut self) -> alloc::vec::Vec<(NodeId, Message)> {
        let decoded = |output| match output {
            Output::Send { to, frame, .. } => Some((to, Message::decode(&frame).unwrap().0.unwrap())),
            _ => None,
        };
        self.queue.drain(..).filter_map(decoded).collect()
    }
}
