// Compare one figure over several workers. Nothing here judges a worker.

/** Return the known values of a figure as `{name, value}`, with the lowest first. */
function sortKnown(workers, readValue) {
  const entries = workers.map((worker) => ({ name: worker.name, value: readValue(worker) }));
  return entries.filter(({ value }) => Number.isFinite(value)).sort((a, b) => a.value - b.value);
}

/** Return the lower median of a figure, or null if no worker has the figure. */
export function findMedian(workers, readValue) {
  const entries = sortKnown(workers, readValue);
  return entries[(entries.length - 1) >> 1]?.value ?? null;
}

/**
 * Return the `end` of a range that is further from the median, and its worker's `name`. Return null
 * if `isNoise(lowest, highest)` says that the range means nothing.
 */
export function findExtreme(workers, readValue, isNoise) {
  const entries = sortKnown(workers, readValue);
  const [lowest, highest] = [entries[0], entries.at(-1)];
  if (entries.length === 0 || isNoise(lowest.value, highest.value)) {
    return null;
  }
  const median = findMedian(workers, readValue);
  const isHighest = highest.value - median >= median - lowest.value;
  return isHighest ? { end: "highest", name: highest.name } : { end: "lowest", name: lowest.name };
}
