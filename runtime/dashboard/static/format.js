// Write numbers, times and places in the code as short text.

const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

export function formatDuration(seconds) {
  const whole = Math.max(0, Math.round(seconds));
  if (whole < 120) {
    return `${whole} s`;
  }
  const minutes = Math.floor(whole / 60);
  if (minutes < 60) {
    return `${minutes} min`;
  }
  const hours = Math.floor(minutes / 60);
  if (hours < 48) {
    return `${hours} h ${minutes % 60} min`;
  }
  return `${Math.floor(hours / 24)} days`;
}

/** Format the time of a step, as usage.py does. */
export function formatStepTime(seconds) {
  return `${seconds < 10 ? Number(seconds.toPrecision(2)) : Math.round(seconds)} s`;
}

/** Format a metric. JSON has no NaN or infinity, so those arrive as "nan", "inf" and "-inf". */
export function formatNumber(value) {
  if (typeof value === "string") {
    return value === "nan" ? "NaN" : value;
  }
  const size = Math.abs(value);
  if (size >= 1e9 || (size > 0 && size < 1e-3)) {
    return value.toExponential(2);
  }
  if (size >= 1000) {
    return value.toLocaleString("en-US", { maximumFractionDigits: size < 1e4 ? 2 : 0 });
  }
  return String(Number(value.toPrecision(4)));
}

/** Format a value with enough digits to place it within the range from `low` to `high`. */
export function formatApart(value, low, high) {
  if (typeof value === "string" || !(low < high)) {
    return formatNumber(value);
  }
  const size = Math.max(Math.abs(low), Math.abs(high));
  const neededDigits = Math.floor(Math.log10(size)) - Math.floor(Math.log10(high - low)) + 2;
  if (!(neededDigits > 4)) {
    return formatNumber(value);
  }
  const digits = Math.min(neededDigits, 17);
  if (size >= 1e15 || size < 1e-3) {
    return value.toExponential(digits - 1);
  }
  const wholeDigits = Math.floor(Math.log10(size)) + 1;
  return value.toLocaleString("en-US", { maximumSignificantDigits: Math.max(digits, wholeDigits) });
}

export function formatBytes(bytes) {
  let size = bytes;
  let unit = 0;
  while (size >= 1024 && unit < BYTE_UNITS.length - 1) {
    size /= 1024;
    unit += 1;
  }
  return `${size.toFixed(size < 10 && unit > 0 ? 1 : 0)} ${BYTE_UNITS[unit]}`;
}

export function formatCount(count, noun) {
  return count === 1 ? `1 ${noun}` : `${count} ${noun}s`;
}

/** Format seconds since the epoch as the local time, with the date unless it is today. */
export function formatTime(unixSeconds) {
  const date = new Date(unixSeconds * 1000);
  const time = date.toLocaleTimeString("en-GB");
  if (date.toDateString() === new Date().toDateString()) {
    return time;
  }
  return `${date.toLocaleDateString("en-GB", { day: "numeric", month: "short" })} ${time}`;
}

/** Format a stack frame as "train.py:44 in main". A library's file also gets its folder. */
export function formatFrame(frame) {
  const partCount = frame.is_user === false ? 2 : 1;
  const fileName = frame.file.split("/").slice(-partCount).join("/");
  return `${fileName}:${frame.line} in ${frame.function}`;
}

/** Join the parts that are not empty with a dot between them. */
export function joinFacts(parts) {
  return parts.filter(Boolean).join(" · ");
}
