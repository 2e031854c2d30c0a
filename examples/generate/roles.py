"""Generate answers to questions, score them, and keep the relevant ones."""

from typing import Any

import runtime


class Generator:
    """Samples several answers to a question, each of which becomes a row."""

    def setup(self) -> None:
        # Import these here, so that the writer, which shares this file, does without them.
        from transformers import AutoModelForCausalLM, AutoTokenizer

        self.config = runtime.current_worker().job_info.user_config
        self.tokenizer = AutoTokenizer.from_pretrained(self.config["generator"])
        self.model = AutoModelForCausalLM.from_pretrained(self.config["generator"]).float()

    @runtime.rpc
    def generate(self, row: dict[str, Any]) -> list[dict[str, Any]]:
        chat = [{"role": "user", "content": row["question"]}]
        prompt = self.tokenizer.apply_chat_template(
            chat, add_generation_prompt=True, return_dict=True, return_tensors="pt"
        )
        tokens = self.model.generate(
            **prompt,
            do_sample=True,
            max_new_tokens=self.config["max_new_tokens"],
            num_return_sequences=self.config["answers_per_question"],
        )
        new_tokens = tokens[:, prompt["input_ids"].shape[1] :]
        answers = self.tokenizer.batch_decode(new_tokens, skip_special_tokens=True)
        return [{"question": row["question"], "answer": answer} for answer in answers]


class Scorer:
    """Rates how relevant an answer is to its question, and filters out the others."""

    def setup(self) -> None:
        from transformers import AutoModelForSequenceClassification, AutoTokenizer

        self.config = runtime.current_worker().job_info.user_config
        self.tokenizer = AutoTokenizer.from_pretrained(self.config["scorer"])
        self.model = AutoModelForSequenceClassification.from_pretrained(self.config["scorer"])
        self.model.requires_grad_(False)

    @runtime.rpc
    def score(self, row: dict[str, Any]) -> dict[str, Any] | None:
        pair = self.tokenizer([row["question"]], [row["answer"]], return_tensors="pt")
        score = self.model(**pair).logits.item()
        return {**row, "score": score} if score >= self.config["min_score"] else None


def write() -> None:
    """Run both stages. After a kill, each goes on with the inputs that it lacks."""
    registry = runtime.DatasetRegistry()
    registry.register("questions", "questions.jsonl", "jsonl")
    generators = runtime.RoleGroup("generator")
    runtime.data.map_to_files("questions", generators, "generate", "out/answers")

    registry.register("answers", "out/answers", "jsonl")
    runtime.data.map_to_files("answers", runtime.RoleGroup("scorer"), "score", "out/kept")
