import { t } from "tap";
import { testImage } from "./test-image.ts";

t.test("the arm64 image, on U-Boot", (t) => testImage(t, "arm64"));
