// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ownable} from "@openzeppelin/contracts/access/Ownable.sol";
import {Court} from "../Court.sol";
import {Config} from "../libraries/Config.sol";
import {Job} from "../libraries/JobStates.sol";
import {Terms} from "../libraries/JobTerms.sol";
import {LeaseId, RoundRecord} from "../libraries/RoundRecords.sol";
import {Market} from "../Market.sol";
import {Reservations} from "../Reservations.sol";
import {VerifierRegistry} from "../VerifierRegistry.sol";
import {Fixture} from "./Fixture.sol";

contract CourtTest is Fixture {
    LeaseId private _accused;

    function setUp() public override {
        super.setUp();
        _accused = claim(WORKER, 0);
    }

    function test_ASlashTakesHalfRewardsTheSignersAndBans() public {
        Court.Report memory report = makeReport(verifiers[0], _accused);
        bytes32 caseId = court.reportDigest(report);
        bytes memory data = encodeSlash(_accused);
        claim(WORKER, 1); // Half of two slots is one whole stake.
        vm.expectEmit();
        emit Court.StakeSlashed(jobId, caseId, WORKER, report, only(verifiers[2]), STAKE);
        sendSlash(data);
        assertStake(WORKER, BONDED - STAKE, 0);
        assertEq(balanceOf(verifiers[0]), 10_001, "the reporter's share");
        assertEq(balanceOf(verifiers[2]), 10_001, "the countersigner's share");
        assertEq(vault.burnt(), STAKE - 20_002, "burnt");
        assertEq(vault.escrow(), BUDGET, "escrow");
        assertTrue(getSlot(0).vacant && getSlot(1).vacant, "all its slots are vacant");
        vm.expectPartialRevert(Reservations.WorkerIsBanned.selector);
        claim(WORKER, 0);
    }

    function test_ASlashedLeaseNamesTheBlockOfItsSlash() public {
        LeaseId memory other = claim(WORKER, 1);
        vm.roll(70);
        slash(_accused);
        vm.roll(90);
        assertEq(market.getLease(jobId, _accused).slashedBlock, 70, "block");
        assertEq(market.getLease(jobId, other).slashedBlock, 0, "a lease that only the ban has ended");
    }

    function test_AnAccountIsSlashedOnceInAJob() public {
        LeaseId memory other = claim(WORKER, 1);
        slash(_accused);
        bytes memory data = encodeSlash(makeReport(verifiers[1], _accused), only(verifiers[0]));
        expectRefusedSlash(data, Reservations.AlreadySlashed.selector);
        expectRefusedSlash(encodeSlash(other), Reservations.AlreadySlashed.selector);
    }

    function test_TheReporterVerifiesTheJobAndTheCountersignerNeedNot() public {
        address outsider = admit(makeSigners(300, 1))[0];
        bytes memory data = encodeSlash(makeReport(outsider, _accused), only(verifiers[0]));
        expectRefusedSlash(data, Reservations.NotVerifierOfJob.selector);
        sendSlash(encodeSlash(makeReport(verifiers[0], _accused), only(outsider)));
    }

    function test_ARemovedVerifierNeitherReportsNorCountersigns() public {
        remove(verifiers[0]);
        expectRefusedSlash(encodeSlash(_accused), VerifierRegistry.TooFewSignatures.selector);
        bytes memory data = encodeSlash(makeReport(verifiers[1], _accused), only(verifiers[0]));
        expectRefusedSlash(data, VerifierRegistry.NotAdmitted.selector);
    }

    function test_AReportNamesTheKeyOfTheLease() public {
        Court.Report memory report = makeReport(verifiers[0], _accused);
        report.key = RIVAL;
        expectRefusedSlash(encodeSlash(report, only(verifiers[1])), Reservations.WrongKey.selector);
    }

    function test_SlashesEndWithTheSlashablePeriod() public {
        wait(MIN_HOLD);
        leaveSlot(WORKER, _accused);
        wait(SLASHABLE);
        expectRefusedSlash(encodeSlash(_accused), Reservations.NoLongerSlashable.selector);
    }

    function test_TheDeploymentSetsTheNumberOfCountersigners() public {
        Config memory config = defaultConfig();
        config.countersignatures = 2;
        deployAndJoin(config);
        jobId = post(defaultTerms());
        Court.Report memory report = makeReport(verifiers[0], claim(WORKER, 0));
        expectRefusedSlash(encodeSlash(report, only(verifiers[1])), Court.WrongCountersignerCount.selector);
        address[] memory others = new address[](2);
        (others[0], others[1]) = (verifiers[1], verifiers[1]);
        expectRefusedSlash(encodeSlash(report, others), VerifierRegistry.VerifiersNotAscending.selector);
        others[1] = verifiers[2];
        sendSlash(encodeSlash(report, others));
        for (uint256 i = 0; i < 3; ++i) assertEq(balanceOf(verifiers[i]), 3333, "share");
    }

    function test_OnlyTheCourtSlashes() public {
        vm.expectPartialRevert(Market.NotCourt.selector);
        market.slashStake(jobId, _accused, WORKER, verifiers[0]);
    }

    function testFuzz_SlashingAFriendNeverPays(uint96 extraStake) public {
        Terms memory terms = defaultTerms();
        terms.stake = MIN_STAKE + (extraStake % STAKE);
        jobId = post(terms);
        slash(claim(RIVAL, 0));
        uint256 lost = BONDED - getAccount(RIVAL).stake;
        assertEq(lost, terms.stake / 2, "slashed");
        assertEq(balanceOf(verifiers[0]) + balanceOf(verifiers[2]) + vault.burnt(), lost, "all parts");
        assertTrue(5 * vault.burnt() >= 4 * lost, "the friends lose four fifths");
    }
}

contract RegistryTest is Fixture {
    function test_OnlyTheOwnerAdmitsAndRemoves() public {
        vm.expectPartialRevert(Ownable.OwnableUnauthorizedAccount.selector);
        registry.admit(STRANGER);
        vm.expectPartialRevert(Ownable.OwnableUnauthorizedAccount.selector);
        registry.remove(verifiers[0]);
        vm.expectPartialRevert(VerifierRegistry.OwnerIsRequired.selector);
        vm.prank(OWNER);
        registry.renounceOwnership();
    }

    function test_AdmissionAndRemovalHappenOnce() public {
        vm.expectPartialRevert(VerifierRegistry.AlreadyAdmitted.selector);
        admit(only(verifiers[0]));
        remove(verifiers[0]);
        assertEq(registry.listVerifiers().length, 2, "verifiers");
        vm.expectPartialRevert(VerifierRegistry.NotAdmitted.selector);
        remove(verifiers[0]);
        vm.expectPartialRevert(VerifierRegistry.WasRemoved.selector);
        admit(only(verifiers[0]));
    }

    function test_ARemovedVerifierIsNeitherCountedNorPaid() public {
        jobId = post(soloTerms());
        LeaseId memory id = claim(WORKER, 0);
        remove(verifiers[0]);
        RoundRecord memory record = payRecord(id, 10);
        expectRefusedRecord(record, VerifierRegistry.TooFewSignatures.selector);
        market.closeRound(record, signByAll(verifiers, market.recordDigest(record)));
        assertEq(balanceOf(verifiers[0]), 0, "pay");
        assertEq(getJob().paid, 10 * (PRICE + 2 * VERIFIER_PRICE), "paid");
    }

    function test_RemovingTheOnlyVerifierEndsTheJobAndReturnsAll() public {
        Terms memory terms = defaultTerms();
        terms.verifiers = only(verifiers[0]);
        terms.threshold = 1;
        jobId = post(terms);
        RoundRecord memory record = dropRecord(claim(WORKER, 0));
        bytes[] memory signatures = signByAll(terms.verifiers, market.recordDigest(record));
        remove(verifiers[0]);
        vm.expectPartialRevert(Market.JobHasEnded.selector);
        market.closeRound(record, signatures);
        vm.expectPartialRevert(Market.JobIsClosed.selector);
        claim(RIVAL, 1);
        market.refundJob(jobId);
        Job memory job = getJob();
        assertTrue(job.lacksVerifiers && job.closesAt == START && job.endsAt == START, "ended by the removal");
        assertEq(balanceOf(SUBMITTER), job.budget, "refund");
        assertStake(WORKER, BONDED, 0);
    }

    function test_AJobEndsAtTheRemovalThatBreaksItsThreshold() public {
        LeaseId memory id = claim(WORKER, 0);
        remove(verifiers[2]);
        wait(10);
        assertTrue(!getJob().lacksVerifiers, "two are enough");
        remove(verifiers[0]);
        wait(10);
        remove(verifiers[1]);
        assertEq(market.getLease(jobId, id).endsAt, START + 10, "end");
    }

    function test_ARemovalDoesNotChangeAJobThatHasEnded() public {
        closeRound(lastRecord());
        remove(verifiers[0]);
        remove(verifiers[1]);
        assertTrue(!getJob().lacksVerifiers, "ended by its last record");
    }
}
