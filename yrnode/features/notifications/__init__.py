"""Messages to chats and webhooks when the situation of the cluster changes."""
