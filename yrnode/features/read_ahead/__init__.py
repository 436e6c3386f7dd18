"""Reading the weights into the page cache before vLLM loads them."""
